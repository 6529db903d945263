"""A leader announces a commit immediately only to the followers that need it."""

import pytest

from bitnexus.cluster.simulation.walks.chains import transaction
from bitnexus.consensus.block import encode_transaction
from bitnexus.consensus.leadership import CLIENTS_US
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.messages import AppendReply, decode_message
from bitnexus.consensus.transaction import CLUSTER_USER_ID, TOKEN_KIND
from tests.consensus.raft_network import led_network


@pytest.fixture
def network():
    """A cluster that `a` leads, in which no follower has had a client for a while."""
    network = led_network()
    for name in "bc":
        network[name].appends.has_clients = False
    network.run(2 * CLIENTS_US)
    network.settle()
    return network


def informed(network, block):
    """Return the members that learn of the block's commit before any time passes."""
    network.settle()
    return "".join(name for name in "abc" if network[name].log.commit_index >= block.index)


def test_a_follower_without_clients_learns_of_a_commit_from_the_next_heartbeat(network):
    block = network.propose("a", transaction(1))
    assert "a" == informed(network, block)
    network.run(network["a"].config.idle_heartbeat_us)
    assert "abc" == informed(network, block)


def test_a_follower_with_clients_is_informed_immediately_for_a_while(network):
    network["b"].appends.has_clients = True
    assert "ab" == informed(network, network.propose("a", transaction(1)))
    network["b"].appends.has_clients = False
    assert "ab" == informed(network, network.propose("a", transaction(2)))
    network.run(2 * CLIENTS_US)
    assert "a" == informed(network, network.propose("a", transaction(3)))


def test_an_acknowledgement_that_a_read_has_overtaken_does_not_delay_the_read(network):
    """The follower received the block before its client, and finishes its save afterwards."""
    block = network.propose("a", transaction(1))
    network.deliver("a")
    network.settle("ac")
    network.read("b", 1)
    assert "b" in informed(network, block)


def test_a_revocation_and_a_membership_change_are_announced_to_every_follower(network):
    token = encode_transaction(
        transaction_id=bytes(16), user_id=CLUSTER_USER_ID, kind=TOKEN_KIND, payload=None
    )
    assert "abc" == informed(network, network.propose("a", transaction(1), token))
    network.join("d")
    assert "abc" == informed(network, network.change("a", ChangeKind.ADD, "d"))


def test_an_acknowledgement_of_0_8_0_requests_announcements():
    assert AppendReply(1, 2, has_clients=True) == decode_message(b"\x93\xabAppendReply\x01\x02")
