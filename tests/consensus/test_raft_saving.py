"""Messages that wait for a save, and the state that a member recovers after a crash.

"Updated on stable storage before responding to RPCs" (Raft paper, figure 2). `Network` checks this
for every message in every test, and these tests show it step by step.
"""

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
from bitnexus.consensus.messages import (
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    PreVoteReply,
    PreVoteRequest,
    VoteReply,
    VoteRequest,
)
from bitnexus.consensus.ready import HardState, Role
from tests.consensus.raft_chains import append_of, log_of_terms
from tests.consensus.raft_network import Network, led_network

# No message is sent before its save


def test_vote_waits_for_its_save():
    """The vote and the term are on disk before the reply is sent."""
    network = Network(3)
    network.step("a", "b", VoteRequest(1, last_index=0, last_term=0, transfer=False, wall_us=0))
    assert network.sent("a") == []
    assert HardState(0, None, 0) == network.hosts["a"].chain.hard_state
    network.finish_save("a")
    assert [VoteReply(1, granted=True, wall_us=0)] == network.sent("a", "b")
    assert HardState(1, member_id("b"), 0) == network.hosts["a"].chain.hard_state


@pytest.mark.parametrize(
    ("message", "answer"),
    [
        (append_of([2], 0, term=2), AppendReply),
        (Heartbeat(2, commit_index=0, round=1, fetch_through=0), HeartbeatReply),
        (VoteRequest(2, last_index=0, last_term=0, transfer=False, wall_us=0), VoteReply),
    ],
    ids=["append", "heartbeat", "refused vote"],
)
def test_answers_wait_for_the_term(message, answer):
    """No message reveals a term that a crash could lose."""
    network = Network(3, logs={"a": [1]})
    network.step("a", "b", message)
    assert network.sent("a") == []
    network.finish_saves()
    assert len(network.sent("a", "b", answer)) == 1


def test_acknowledgement_waits_for_the_blocks():
    """Each acknowledgement waits only for its own blocks."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a", "b")
    network.propose("a", transaction(2))
    network.deliver("a", "b")
    assert network["b"].log.last_index == 3
    assert network.sent("b", "a", AppendReply) == []
    network.finish_save("b")
    assert [AppendReply(1, match_index=2)] == network.sent("b", "a", AppendReply)
    network.finish_save("b")
    assert AppendReply(1, match_index=3) == network.sent("b", "a", AppendReply)[-1]


def test_heartbeats_are_answered_while_blocks_are_saved():
    """A slow save of blocks does not look like a dead follower."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a", "b")
    network.step("b", "a", Heartbeat(1, commit_index=1, round=2, fetch_through=0))
    expected = HeartbeatReply(
        1, round=2, last_index=2, saved_index=1, is_disk_full=False, wall_us=0, max_chain_format=5
    )
    assert [expected] == network.sent("b", "a", HeartbeatReply)


def test_answers_to_heartbeats_do_not_pile_up():
    """While the term is being saved, each reply replaces the previous reply."""
    network = Network(3, states={"a": HardState(term=1)})
    for contact_round in range(1, 100):
        network.step("a", "b", Heartbeat(2, commit_index=0, round=contact_round, fetch_through=0))
    network.step("a", "c", Heartbeat(1, commit_index=0, round=7, fetch_through=0))
    network.step("a", "b", append_of([], 0, term=2))
    network.finish_saves()
    replies = network.sent("a", "b")
    assert [
        HeartbeatReply(2, 99, 0, 0, is_disk_full=False, wall_us=0, max_chain_format=5),
        AppendReply(2, match_index=0),
    ] == replies
    assert [
        HeartbeatReply(2, 0, 0, 0, is_disk_full=False, wall_us=0, max_chain_format=5)
    ] == network.sent("a", "c")


def test_blocks_arriving_during_a_save_join_the_next():
    """One save runs at a time, and the next takes all waiting blocks (group commit)."""
    network = led_network()
    for number in range(5):
        network.propose("a", transaction(number))
    network.finish_save("a")
    save = network.hosts["a"].save
    assert [3, 4, 5, 6] == [block.index for block in save.blocks]
    network.finish_save("a")
    assert network.hosts["a"].save is None


def test_saves_end_in_order():
    """Only the save in flight can be reported as finished."""
    network = led_network()
    network.propose("a", transaction(1))
    save = network.hosts["a"].save
    network.finish_save("a")
    with pytest.raises(AssertionError, match="only the save in flight"):
        network["a"].saved(save)


# Replies of an earlier term


def test_vote_of_an_earlier_term_is_void():
    """A vote is not sent if its term ends before its save does."""
    network = Network(3)
    network.step("a", "b", VoteRequest(1, last_index=0, last_term=0, transfer=False, wall_us=0))
    network.step("a", "c", VoteRequest(2, last_index=0, last_term=0, transfer=False, wall_us=0))
    network.finish_save("a")
    assert network.sent("a") == []
    network.finish_save("a")
    assert ([], [VoteReply(2, granted=True, wall_us=0)]) == (
        network.sent("a", "b"),
        network.sent("a", "c"),
    )


def test_acknowledgement_of_an_earlier_term_is_void():
    """Blocks that a new leader truncates must not be acknowledged to the old leader."""
    network = Network(3)
    network.step("a", "b", append_of([1, 1], 0, term=1))
    network.step("a", "c", append_of([2], 0, term=2))
    assert network["a"].log.last_index == 1
    while network.finish_saves():
        assert network.sent("a", "b") == []
    assert [AppendReply(2, match_index=1)] == network.sent("a", "c")
    assert network.hosts["a"].chain.holds(1, log_of_terms(3, (2,))[1].hash)


def test_pre_votes_of_an_earlier_term_are_void():
    """Pending grants and refusals are both dropped when the term changes."""
    network = Network(3, logs={"a": [1]}, states={"a": HardState(term=1)})
    network.step("a", "b", Heartbeat(2, commit_index=0, round=0, fetch_through=0))
    network["a"]._election_timer.contact_us = -network.config.election_min_us
    network.step("a", "c", PreVoteRequest(3, last_index=9, last_term=2))
    network.step("a", "b", PreVoteRequest(3, last_index=0, last_term=0))
    assert network.sent("a") == []
    network.step("a", "c", Heartbeat(3, commit_index=0, round=0, fetch_through=0))
    while network.finish_saves():
        pass
    assert network.sent("a", kind=PreVoteReply) == []


# Truncation during a save


def test_truncation_while_the_old_blocks_are_saved():
    """If some blocks are truncated during their save, only the others count as saved."""
    network = Network(3)
    network.step("a", "b", append_of([1, 1, 1], 0, term=1))
    network.finish_save("a")
    network.bag.clear()
    network.step("a", "b", append_of([1, 1, 1, 1, 1], 3, term=1))
    save = network.hosts["a"].save
    assert [4, 5] == [block.index for block in save.blocks]
    network.step("a", "c", append_of([1, 1, 2], 2, term=2))
    assert (3, 2) == (network["a"].log.last_index, network["a"].log.saved_index)
    network.finish_save("a")
    assert network["a"].log.saved_index == 2
    save = network.hosts["a"].save
    assert (3, [3]) == (save.truncate_from, [block.index for block in save.blocks])
    network.finish_save("a")
    assert [AppendReply(2, match_index=3)] == network.sent("a", "c")
    assert network.hosts["a"].chain.last_index == 3


def test_block_received_again_after_truncation_is_saved_again():
    """The old save does not count for a block that was truncated and received again."""
    network = Network(3)
    network.step("a", "b", append_of([1], 0, term=1))
    network.step("a", "c", append_of([2], 0, term=2))
    network.step("a", "b", append_of([1, 3], 0, term=3))
    assert network["a"].log.hash_at(1) == log_of_terms(3, (1,))[1].hash
    network.finish_save("a")
    assert network["a"].log.saved_index == 0
    network.finish_saves()
    network.finish_saves()
    assert network["a"].log.saved_index == 2
    assert network.hosts["a"].chain.holds(2, log_of_terms(3, (1, 3))[2].hash)
    assert AppendReply(3, match_index=2) == network.sent("a", "b")[-1]


def test_commit_index_is_saved_with_its_blocks():
    """The saved commit index never exceeds the blocks that are durable after the same save."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a")
    network.finish_saves("bc")
    network.deliver(kind=AppendReply)
    network.propose("a", transaction(2))
    assert (2, 1) == (network["a"].log.commit_index, network["a"].log.saved_index)
    network.finish_save("a")
    save = network.hosts["a"].save
    assert (2, 3) == (save.hard_state.commit_index, save.blocks[-1].index)


# Restarts


@pytest.mark.parametrize("applied_index", range(4))
@pytest.mark.parametrize("commit_index", range(4))
def test_restart_at_every_boundary(commit_index, applied_index):
    """For any saved commit index and applied index, each remaining block is applied once."""
    state = HardState(term=2, vote=member_id("b"), commit_index=commit_index)
    states = {"a": HardState(2, None, 3), "b": HardState(2, None, 3), "c": state}
    network = Network(3, logs=dict.fromkeys("abc", (1, 1, 2)), states=states)
    network.crash("c")
    raft = network.start("c", applied_index=applied_index)
    assert max(commit_index, applied_index) == raft.log.commit_index
    assert (2, member_id("b"), Role.FOLLOWER) == (raft.term, raft.vote, raft.role)
    expected = range(applied_index + 1, raft.log.commit_index + 1)
    assert list(expected) == [block.index for block in network.hosts["c"].applied]
    network.elect("a")
    assert list(range(applied_index + 1, 5)) == [b.index for b in network.hosts["c"].applied]


def test_nothing_is_applied_in_a_term_that_may_be_forgotten():
    """Applied blocks count as committed after a restart, but the old leader may lack them.

    Of five members, c, d and e have committed in term 3, and b learns of it. a still leads term 2.
    """
    state = HardState(3, None, 3)
    network = Network(
        5,
        logs={"a": [1, 2], "b": [1, 1]} | dict.fromkeys("cde", (1, 1, 3)),
        states={"a": HardState(2), "b": HardState(2)} | dict.fromkeys("cde", state),
    )
    network.step("b", "c", append_of([1, 1, 3], 2, term=3, commit=3, size=5))
    applied_index = network.hosts["b"].applied_index
    assert (0, False) == (applied_index, network["b"].has_committed)
    network.crash("b")
    network.start("b", applied_index=applied_index)
    network.step("b", "a", append_of([1, 2], 1, term=2, size=5))
    assert (None, 2) == (network["b"].alarm, network["b"].log.last_index)
    network.finish_saves("b")
    network.step("b", "c", append_of([1, 1, 3], 1, term=3, commit=3, size=5))
    network.finish_saves("b")
    assert [1, 2, 3] == [block.index for block in network.hosts["b"].applied]


def test_vote_survives_a_crash():
    network = Network(3)
    network.step("a", "b", VoteRequest(1, last_index=0, last_term=0, transfer=False, wall_us=0))
    network.crash_after_save("a")
    network.start("a")
    network.step("a", "c", VoteRequest(1, last_index=5, last_term=1, transfer=False, wall_us=0))
    assert [VoteReply(1, granted=False, wall_us=0)] == network.sent("a", "c")
    network.step("a", "b", VoteRequest(1, last_index=0, last_term=0, transfer=False, wall_us=0))
    assert [VoteReply(1, granted=True, wall_us=0)] == network.sent("a", "b")


def test_leader_never_leads_its_term_twice():
    """Its unsaved blocks may exist elsewhere, so it could reuse their index and term."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a", "b")
    network.crash("a")
    network.start("a")
    assert (1, 1) == (network["a"].term, network["a"].log.last_index)
    network.run(3 * SECOND_US, lambda: network.leader is not None)
    assert network[network.leader].term > 1


def play(events, victim, *, after_save):
    """Runs a scripted scenario for `events` events, then crashes and restarts a member."""
    network = Network(3, seed=7)
    proposals = iter(range(1_000))
    for event in range(events):
        due_us, happen = network._next_event()
        network.now_us = max(network.now_us, due_us)
        happen()
        leader = network.leader
        if leader is not None and event % 5 == 0:
            network.propose(leader, transaction(next(proposals)))
    (network.crash_after_save if after_save else network.crash)(victim)
    network.run(20 * MILLISECOND_US)
    network.start(victim)
    return network


@pytest.mark.parametrize("victim", ["a", "b", "c"])
@pytest.mark.parametrize("after_save", [False, True])
def test_crash_at_many_moments(victim, *, after_save):
    """A crash between any two events, before or after the save in flight, loses nothing."""
    for events in range(1, 150, 6):
        network = play(events, victim, after_save=after_save)
        committed = network.commit_index

        def is_one(network=network, committed=committed):
            ends = {network[name].log.commit_index for name in "abc"}
            return len(ends) == 1 and min(ends) > committed

        network.run(2 * SECOND_US, lambda network=network: network.leader is not None)
        network.propose(network.leader, transaction(5_000))
        assert network.run(3 * SECOND_US, is_one), f"after {events} events"
