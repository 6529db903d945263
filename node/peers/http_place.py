"""Detects two members with the same HTTP address, which would misdirect client redirects.

The chain's rules allow this, because a loopback or wildcard address differs from host to host.
"""

import ipaddress

from bitnexus.node.config import is_loopback, join_address, split_address
lazy from bitnexus.consensus.membership.members import Member


def share_http(one: Member, other: Member) -> bool:
    """Return True if both HTTP addresses reach the same server. `one` must be well-formed."""
    if one.http != other.http:
        return False
    host = split_address(one.http)[0]
    if not is_loopback(host) and not is_unspecified(host):
        return True
    return one.peer.rpartition(":")[0] == other.peer.rpartition(":")[0]


def local_address(host: str, port: int) -> str:
    """Return the address at which a server that listens on `host` responds on its own machine.

    Both wildcards accept IPv4, and a machine with IPv6 disabled has no ::1.
    """
    return join_address("127.0.0.1" if is_unspecified(host) else host, port)


def is_unspecified(host: str) -> bool:
    """Return True if `host` is a wildcard address such as 0.0.0.0."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False
