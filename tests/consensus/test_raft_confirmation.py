"""An unconfirmed member counts towards no majority until it has recovered its state."""

import pytest

from bitnexus.cluster.simulation.walks.chains import DurableChain, member_id, transaction
from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.consensus.membership.changes import ChangeError, ChangeKind
from bitnexus.consensus.messages import StateReply, StateRequest, VoteReply, VoteRequest
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import cut_off, led_network

LONG_US = 10 * SECOND_US


def copy_of(network, name):
    chain = network.hosts[name].chain
    return DurableChain(map(chain.block, range(chain.last_index + 1)), chain.hard_state)


def restore(network, name, chain):
    network.crash(name)
    network.hosts[name].chain = chain
    network.start(name, is_confirmed=False)


def forgotten_payment(size=3):
    """Return a network in which `b` has forgotten a block that `c` lacks, and that block."""
    network = led_network(size)
    old = copy_of(network, "b")
    network.crash("c")
    block = network.propose("a", transaction(1))
    network.settle()
    network.drop(target="c")
    assert block.index == network["a"].log.commit_index
    restore(network, "b", old)
    return network, block


def test_unconfirmed_member_helps_no_majority():
    network, block = forgotten_payment()
    network.propose("a", transaction(2))
    network.read("a", 1)
    network.read("b", 1)
    network.run(LONG_US)
    assert block.index == network.commit_index
    assert {1: None} == network.hosts["a"].reads
    assert not any(network.hosts["b"].reads.values())
    assert 1 == network["a"].quorum_losses
    network.crash("a")
    network.start("c")
    assert not network.run(LONG_US, lambda: network.leader)


def test_unconfirmed_member_neither_takes_over_nor_permits_a_removal():
    network = led_network()
    restore(network, "b", copy_of(network, "b"))
    cut_off(network, "b")
    network.cut -= {("a", "b"), ("b", "a")}
    network.run(LONG_US)
    assert member_id("a") == network["b"].leader
    with pytest.raises(ChangeError, match="unreachable"):
        network.transfer("a", "b")
    with pytest.raises(ChangeError, match="too few voters"):
        network.change("a", ChangeKind.REMOVE, "c")


@pytest.mark.parametrize("size", [3, 5])
def test_leader_with_a_majority_confirms_a_member_without_an_election(size):
    network, block = forgotten_payment(size)
    if size == 3:
        network.start("c")
    assert network.run(LONG_US, lambda: network["b"].confirmation is None)
    assert network.hosts["b"].chain.holds(block.index, block.hash)
    assert (Role.LEADER, 1) == (network.role("a"), network["a"].term)
    network.run(SECOND_US)
    assert None is network["b"].alarm


def test_confirmed_member_casts_no_second_vote_in_the_leaders_term():
    network = led_network()
    restore(network, "b", network._new_chain())
    assert network.run(LONG_US, lambda: network["b"].confirmation is None)
    network.step("b", "c", VoteRequest(1, last_index=9, last_term=1, transfer=True, wall_us=0))
    assert [False] == [reply.granted for reply in network.sent("b", "c", VoteReply)]


def test_member_votes_only_for_the_best_log_of_all_voters():
    network, block = forgotten_payment()
    restore(network, "a", copy_of(network, "a"))
    network.start("c")
    network.fetch = lambda *_: False
    assert network.run(LONG_US, lambda: network["b"].may_join_voters)
    with network.event("b") as raft:
        raft.join_voters()
    assert not network.run(LONG_US, lambda: network.leader)
    with network.event("a") as raft:
        raft.join_voters()
    assert network.run(LONG_US, lambda: network["b"].confirmation is None)
    assert network.hosts["b"].chain.holds(block.index, block.hash)


def test_reply_from_before_the_start_is_ignored():
    network, _ = forgotten_payment()
    (request,) = network.sent("b", "c", StateRequest)
    voters = tuple(network["b"].voters)
    network.step("b", "c", StateReply(1, request.nonce + 1, 1, 1, is_confirmed=True, voters=voters))
    assert member_id("c") in network["b"].confirmation.absent


def test_member_of_the_previous_release_counts_only_behind_a_leader():
    network, block = forgotten_payment()
    network["b"].confirmation.record_old_release(member_id("c"), term=1, commit_index=0)
    assert member_id("c") in network["b"].confirmation.absent
    network.start("c")
    network.cut |= {("b", "c"), ("c", "b")}
    assert network.run(LONG_US, lambda: network["b"].confirmation is None)
    assert network.hosts["b"].chain.holds(block.index, block.hash)
