"""Detection of members that share an HTTP address."""

import pytest

from bitnexus.consensus.membership.members import Member
from bitnexus.node.peers.http_place import share_http


@pytest.mark.parametrize(
    ("peer", "http", "other_peer", "other_http", "expected"),
    [
        ("a:1", "ledger:80", "b:1", "ledger:80", True),
        ("a:1", "ledger:80", "a:2", "ledger:81", False),
        ("a:1", "127.0.0.1:80", "a:2", "127.0.0.1:80", True),
        ("a:1", "127.0.0.1:80", "b:1", "127.0.0.1:80", False),
        ("[::1]:1", "0.0.0.0:80", "[::1]:2", "0.0.0.0:80", True),
        ("[fd00::1]:1", "[::]:80", "[fd00::2]:1", "[::]:80", False),
        ("a:1", "h:80", "nowhere", "h:80", True),
    ],
)
def test_equal_http_addresses_conflict_unless_loopback_or_wildcard(
    peer, http, other_peer, other_http, *, expected
):
    """Loopback and wildcard addresses are local to each machine."""
    one = Member("n1", bytes(32), peer, http)
    other = Member("n2", bytes(32), other_peer, other_http)
    assert expected == share_http(one, other)
