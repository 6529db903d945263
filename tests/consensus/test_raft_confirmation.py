"""An unconfirmed member counts towards no majority until it has recovered its state."""

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, transaction
from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.membership.changes import ChangeError, ChangeKind
from bitnexus.consensus.messages import StateReply, StateRequest, VoteReply, VoteRequest
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import copy_of, cut_off, led_network, restore

LONG_US = 10 * SECOND_US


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


def test_member_that_has_halted_during_its_start_can_be_unconfirmed():
    member = led_network()["b"]
    member.halt(AlarmCode.CORRUPT.alarm("the deferred audit has failed"))
    member.require_confirmation()
    assert member.is_silent
    assert not member.may_join_voters


def test_waiver_lets_a_member_complete_a_majority():
    network, _ = forgotten_payment()
    network.run(LONG_US)
    assert network.leader is None
    with network.event("b") as member:
        member.waive_confirmation()
    assert network.run(LONG_US, lambda: network.leader)


def test_waiver_lets_a_sole_voter_campaign_at_once():
    network = led_network(1)
    restore(network, "a", copy_of(network, "a"))
    network.run(LONG_US)
    assert network.leader is None
    with network.event("a") as member:
        member.waive_confirmation()
    assert network.run(member.config.election_min_us // 2, lambda: network.leader)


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


def join_if_possible(network, name):
    """Let a member join once all voters have replied. No member fetches blocks in the meantime."""
    network.fetch = lambda *_: False
    if network.run(LONG_US, lambda: network[name].may_join_voters):
        with network.event(name) as raft:
            raft.join_voters()
    del network.fetch


def test_leader_that_was_removing_itself_still_counts_as_a_voter():
    network, _ = forgotten_payment()
    network.change("a", ChangeKind.REMOVE, "a")
    network.finish_saves()
    network.crash("a")
    network.drop("a")
    network.start("a")
    network.start("c")
    join_if_possible(network, "b")
    network.crash("a")
    assert not network["b"].is_silent
    assert not network.run(LONG_US, lambda: network.leader)


def test_uncommitted_removal_excuses_no_voter():
    network = led_network()
    old = copy_of(network, "b")
    network.change("a", ChangeKind.REMOVE, "c")
    network.finish_saves()
    network.crash("a")
    network.drop("a")
    network.elect("c")
    block = network.propose("c", transaction(1))
    network.settle()
    network.crash("c")
    network.drop("c")
    restore(network, "b", old)
    network.start("a")
    join_if_possible(network, "b")
    assert not network.run(LONG_US, lambda: network.leader)
    network.start("c")
    join_if_possible(network, "b")
    assert network.run(LONG_US, lambda: network["b"].confirmation is None)
    assert network.hosts["b"].chain.holds(block.index, block.hash)


def add_member(network, name, *, is_read_replica=False):
    network.join(name, is_read_replica=is_read_replica)
    network.change(network.leader, ChangeKind.ADD, name)
    network.run(LONG_US)


def test_removed_members_do_not_stand_in_for_their_successors():
    network = led_network()
    old = copy_of(network, "a")
    for removed, added in ["bd", "ce"]:
        add_member(network, added)
        network.change("a", ChangeKind.REMOVE, removed)
        network.run(LONG_US)
        network.poll_peers(removed)
    network.crash("d")
    network.crash("e")
    restore(network, "a", old)
    join_if_possible(network, "a")
    assert network["a"].is_silent
    assert {member_id("d"), member_id("e")} <= network["a"].confirmation.absent


def test_only_voter_recovers_the_committed_blocks_of_a_read_replica():
    network = led_network(1)
    add_member(network, "b", is_read_replica=True)
    old = copy_of(network, "a")
    block = network.propose("a", transaction(1))
    network.run(SECOND_US)
    restore(network, "a", old)
    join_if_possible(network, "a")
    assert not network.run(LONG_US, lambda: network.leader)
    network.poll_peers("a")
    assert network.run(LONG_US, lambda: network.leader)
    assert network.hosts["a"].chain.holds(block.index, block.hash)


@pytest.mark.parametrize("is_running", [True, False])
def test_moved_voter_waits_neither_for_a_read_replica_nor_for_its_uncommitted_block(is_running):
    network = led_network(1)
    add_member(network, "b", is_read_replica=True)
    network.propose("a", transaction(1))
    network.deliver("a")
    network.finish_save("b")
    if not is_running:
        network.crash("b")
    restore(network, "a", copy_of(network, "a"))
    join_if_possible(network, "a")
    assert network.run(SECOND_US, lambda: network.leader == "a")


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
