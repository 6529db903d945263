"""Elections: pre-vote, leader stickiness, check-quorum, broken connections and slow disks.

Section numbers refer to the dissertation (Ongaro 2014): 9.6 on pre-vote, 6.2 on a leader that lost
its quorum, and 4.2.3 on disruptive members.
"""

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
from bitnexus.consensus.elections import FAR_TERM, MAX_TERMS_AHEAD
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.messages import (
    Heartbeat,
    HeartbeatReply,
    PreVoteReply,
    PreVoteRequest,
    VoteReply,
    VoteRequest,
)
from bitnexus.consensus.ready import HardState, Role
from tests.consensus.raft_network import Network, cut_off, led_network

LAST_TERM = (1 << 63) - 1
FARTHEST_TERM = FAR_TERM + MAX_TERMS_AHEAD
"""The highest term that a new member accepts from a message."""


def lonely_pre_candidate(size, *, term=0):
    """Returns a cluster in which only `a` runs and requests pre-votes."""
    network = Network(size, states={"a": HardState(term=term)})
    for name in set(network.hosts) - {"a"}:
        network.crash(name)
    assert network.run(SECOND_US, lambda: network.role("a") is Role.PRE_CANDIDATE)
    return network


# Terms


@pytest.mark.parametrize(
    "message",
    [
        Heartbeat(LAST_TERM, commit_index=0, round=1, fetch_through=0),
        HeartbeatReply(LAST_TERM, 1, last_index=1, saved_index=1, is_disk_full=False, wall_us=0),
        VoteReply(LAST_TERM, granted=False, wall_us=0),
        VoteRequest(LAST_TERM, last_index=9, last_term=9, transfer=True, wall_us=0),
    ],
    ids=lambda message: type(message).__name__,
)
def test_no_message_can_exhaust_the_terms(message):
    """At the highest term that a message can carry, no member could start an election."""
    network = led_network()
    network.step("a", "b", message)
    assert (Role.LEADER, 1) == (network.role("a"), network["a"].term)
    assert {"term out of reach": 1} == network["a"].dropped


def test_pre_vote_is_refused_for_an_unreachable_term():
    """Otherwise a member with an unreachable term would keep winning pre-votes but no election."""
    network = Network(3)
    network.step("b", "c", PreVoteRequest(FARTHEST_TERM + 1, last_index=9, last_term=9))
    network.step("b", "a", PreVoteRequest(FARTHEST_TERM, last_index=9, last_term=9))
    assert [PreVoteReply(0, granted=False)] == network.sent("b", "c")
    assert [PreVoteReply(FARTHEST_TERM, granted=True)] == network.sent("b", "a")


@pytest.mark.parametrize("bit", [20, 30, 62])
def test_a_flipped_bit_of_a_term_costs_no_member(bit):
    """The others adopt the corrupt saved term, or that member could follow no leader."""
    network = Network(3, states={"b": HardState(1 << bit)})
    network.run(5 * SECOND_US)
    assert 1 == len({network[name].leader for name in "abc"} - {None})
    network.crash("c")
    network.run(5 * SECOND_US)
    assert network.leader in {"a", "b"}


# Pre-vote


def test_pre_vote_changes_nothing():
    """An isolated member keeps asking without raising its term or writing to disk (§9.6)."""
    network = lonely_pre_candidate(3)
    assert [PreVoteRequest(1, last_index=0, last_term=0)] == network.sent("a", "b")
    network.run(60 * SECOND_US)
    assert (Role.PRE_CANDIDATE, 0) == (network.role("a"), network["a"].term)
    assert (None, None) == (network["a"].vote, network.hosts["a"].save)
    assert sum("a ✗ b  PreVoteRequest" in line for line in network.trace) > 60


def test_returning_member_does_not_disturb():
    """A member that was isolated for a minute returns to the same leader and term (§9.6)."""
    network = led_network()
    cut_off(network, "c")
    network.run(60 * SECOND_US)
    network.cut.clear()
    network.run(2 * SECOND_US)
    assert (Role.LEADER, 1) == (network.role("a"), network["a"].term)
    assert (Role.FOLLOWER, 1) == (network.role("c"), network["c"].term)
    assert network["c"].leader == member_id("a")


def test_pre_vote_needs_a_majority():
    """It needs three of five pre-votes, including its own, each counted once (§9.6)."""
    network = lonely_pre_candidate(5)
    for _ in range(3):
        network.step("a", "b", PreVoteReply(1, granted=True))
    assert network.role("a") is Role.PRE_CANDIDATE
    network.step("a", "c", PreVoteReply(1, granted=True))
    assert (Role.CANDIDATE, 1) == (network.role("a"), network["a"].term)


def test_pre_votes_of_the_last_campaign_do_not_count():
    """A member that granted an earlier pre-vote may have a leader by now."""
    network = lonely_pre_candidate(5)
    network.step("a", "b", PreVoteReply(1, granted=True))
    network.now_us = network["a"].wake_us()
    network.tick("a")
    network.step("a", "c", PreVoteReply(1, granted=True))
    assert network.role("a") is Role.PRE_CANDIDATE
    network.step("a", "b", PreVoteReply(1, granted=True))
    assert network.role("a") is Role.CANDIDATE


def test_refused_pre_vote_ends_the_campaign():
    """After a majority refuses, the member is a follower in its unchanged term."""
    network = lonely_pre_candidate(5)
    for _ in range(3):
        network.step("a", "b", PreVoteReply(0, granted=False))
    assert network.role("a") is Role.PRE_CANDIDATE
    network.step("a", "c", PreVoteReply(0, granted=False))
    network.step("a", "d", PreVoteReply(0, granted=False))
    assert (Role.FOLLOWER, 0) == (network.role("a"), network["a"].term)
    assert network["a"].wake_us() >= network.now_us + network.config.election_min_us


def test_pre_vote_for_another_term_does_not_count():
    """Only a grant for the next term counts, and other grants do not raise the term."""
    network = lonely_pre_candidate(3, term=4)
    for term in (4, 6):
        network.step("a", "b", PreVoteReply(term, granted=True))
        network.step("a", "c", PreVoteReply(term, granted=True))
    assert (Role.PRE_CANDIDATE, 4) == (network.role("a"), network["a"].term)


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE, Role.LEADER])
def test_late_pre_vote_is_ignored(role):
    network = Network(3)
    if role is not Role.FOLLOWER:
        network.stand("a")
    if role is Role.LEADER:
        network.step("a", "b", VoteReply(1, granted=True, wall_us=0))
    term = network["a"].term
    for name in "bc":
        network.step("a", name, PreVoteReply(term + 1, granted=True))
        network.step("a", name, PreVoteReply(term, granted=False))
    assert (role, term) == (network.role("a"), network["a"].term)


# Stickiness


@pytest.mark.parametrize(
    "request_",
    [PreVoteRequest(2, last_index=9, last_term=1), VoteRequest(2, 9, 1, transfer=False, wall_us=0)],
    ids=lambda request: type(request).__name__,
)
def test_members_stick_to_a_living_leader(request_):
    """Leaders and followers ignore vote requests for exactly the minimum election timeout.

    "If a server receives a RequestVote request within the minimum election timeout of hearing from
    a current leader, it does not update its term or grant its vote" (§4.2.3).
    """
    network = led_network()
    network.bag.clear()
    heard_us = {"a": network.now_us, "b": network["b"]._election_timer.contact_us}
    for progress in network["a"].leadership.followers.values():
        progress.last_contact_us = network.now_us
    for name, other in ("ab", "bc"):
        network.now_us = heard_us[name] + network.config.election_min_us - 1
        network.tick_without_stall(name)
        network.bag.clear()
        network.step(name, other, request_)
        assert ([], 1) == (network.sent(name, other), network[name].term)
        assert network[name].dropped["sticky"] == 1
    for name, other in ("ab", "bc"):
        network.now_us = max(heard_us[name] + network.config.election_min_us, network.now_us)
        network.tick(name)
        network.bag.clear()
        network.step(name, other, request_)
        network.finish_saves()
        assert [r.granted for r in network.sent(name, other, VoteReply | PreVoteReply)] == [True]


def test_member_without_a_leader_votes_at_once():
    """A member that has just started has no leader to stick to."""
    network = Network(3)
    network.step("a", "b", PreVoteRequest(1, last_index=0, last_term=0))
    assert [PreVoteReply(1, granted=True)] == network.sent("a", "b")


def test_stuck_candidate_is_freed():
    """A member whose term is ahead of its leader's forces one election and then follows."""
    network = Network(3, states={"c": HardState(term=9)})
    network.elect("a", "ab")
    network.run(5 * SECOND_US)
    assert {10} == {network[name].term for name in "abc"}
    assert {network[network.leader].member} == {network[name].leader for name in "abc"}


# Check-quorum


def test_leader_without_quorum_steps_down():
    """The leader steps down after the maximum election timeout, without a new term.

    "A leader in Raft steps down if an election timeout elapses without a successful round of
    heartbeats to a majority of its cluster" (§6.2).
    """
    network = led_network()
    heard_us = network.now_us
    network.propose("a", transaction(1))
    network.crash("b")
    network.crash("c")
    network.run(network.config.election_max_us - 60 * MILLISECOND_US)
    assert network.role("a") is Role.LEADER
    network.run(heard_us + network.config.election_max_us + 60 * MILLISECOND_US - network.now_us)
    assert network.role("a") is not Role.LEADER
    assert (1, None) == (network["a"].term, network["a"].leader)


@pytest.mark.parametrize("deaf", [True, False], ids=["hears nobody", "is heard by nobody"])
def test_leader_behind_a_one_way_link_is_replaced(*, deaf):
    """A leader that can only send steps down, and one that can only receive is replaced (§6.2)."""
    network = led_network(5)
    links = [("a", other) for other in "bcde"]
    network.cut = {(s, t) for t, s in links} if deaf else set(links)
    assert network.run(3 * SECOND_US, lambda: network.leader in {"b", "c", "d", "e"})
    assert network.role("a") is not Role.LEADER or not deaf
    network.cut.clear()
    assert network.run(SECOND_US, lambda: network["a"].leader not in {None, member_id("a")})
    network.run(2 * SECOND_US)
    assert len({network[name].term for name in "abcde"}) == 1


def test_leader_with_a_bare_majority_stays():
    """Two of five members may be down indefinitely (§6.2)."""
    network = led_network(5)
    network.crash("d")
    network.crash("e")
    network.run(20 * SECOND_US)
    assert (Role.LEADER, 1) == (network.role("a"), network["a"].term)
    network.propose("a", transaction(1))
    assert network.run(100 * MILLISECOND_US, lambda: network.commit_index == 2)


# Lost connections


def test_broken_connection_shortens_the_election():
    """If the followers detect that the leader died, they elect another well before a timeout."""
    network = led_network()
    network.crash("a")
    for name in "bc":
        network.unreachable(name, "a")
    assert network.run(network.config.election_min_us // 2, lambda: network.leader in {"b", "c"})


def test_broken_connection_ends_stickiness():
    """A follower that lost its connection to the leader grants a pre-vote at once."""
    network = led_network()
    network.unreachable("b", "a")
    network.step("b", "c", PreVoteRequest(2, last_index=1, last_term=1))
    assert [PreVoteReply(2, granted=True)] == network.sent("b", "c")


def test_broken_connection_does_not_depose_a_living_leader():
    """Repeated disconnections of one follower change neither the leader nor the term."""
    network = led_network()
    for _ in range(50):
        network.run(70 * MILLISECOND_US)
        network.unreachable("c", "a")
    assert (Role.LEADER, 1) == (network.role("a"), network["a"].term)
    assert network["a"].dropped["sticky"] + network["b"].dropped["sticky"] > 0


def test_broken_connection_to_another_changes_nothing():
    """Only a follower's connection to its leader matters."""
    network = led_network()
    before = {name: network[name].wake_us() for name in "ab"}
    network.unreachable("b", "c")
    network.unreachable("a", "b")
    network.unreachable("a", "a")
    assert before == {name: network[name].wake_us() for name in "ab"}
    assert network["b"]._leader_is_alive()


# Slow disks


def test_deposed_leader_with_a_stalled_disk_does_not_campaign():
    """Its term and vote are saved, so it could campaign, but its own block is still unsaved."""
    network = led_network()
    network.tick("a")
    network.propose("a", transaction(1))
    network.hosts["a"].save_due_us = network.now_us + 20 * SECOND_US
    network.cut = {("b", "a"), ("c", "a"), ("a", "b"), ("a", "c")}
    network.trace.clear()
    network.run(10 * SECOND_US)
    assert not any("a ✗ b  PreVoteRequest" in line for line in network.trace)
    network.finish_save("a")
    network.run(SECOND_US)
    assert any("a ✗ b  PreVoteRequest" in line for line in network.trace)


# A single member, and programming errors


def test_single_member():
    """A single member elects itself, commits and reads, also after a restart.

    It does not wait for its election timeout, because there can be no other leader.
    """
    network = Network(1)
    assert network.run(network.config.election_min_us // 2, lambda: network.commit_index == 1)
    network.propose("a", transaction(1))
    network.read("a", 1)
    assert network.hosts["a"].reads == {1: 1}
    network.settle()
    assert network.hosts["a"].applied_index == 2
    network.run(20 * SECOND_US)
    assert (Role.LEADER, 1) == (network.role("a"), network["a"].term)
    network.crash("a")
    network.start("a", applied_index=1)
    assert network.run(SECOND_US, lambda: network.hosts["a"].applied_index == 3)
    assert network["a"].term == 2


@pytest.mark.parametrize(
    "config",
    [
        {"heartbeat_us": 0},
        {"heartbeat_us": 100_001},
        {"election_min_us": 600_000},
        {"election_max_us": 300_000},
    ],
)
def test_unreasonable_times_are_refused(config):
    """With these timeouts, a healthy leader would lose its followers."""
    with pytest.raises(AssertionError):
        RaftConfig(**config)


def test_time_never_decreases():
    """A monotonic clock that goes back is a programming error."""
    network = led_network()
    network.tick("a")
    with pytest.raises(AssertionError, match="monotonic"):
        network["a"].tick(network.now_us - 1, 0)


def test_only_the_leader_seals():
    network = led_network()
    with pytest.raises(AssertionError, match="only the leader seals"):
        network["b"].propose([transaction(1)])


def test_has_timed_out_reports_only_silent_peers():
    network = led_network()
    leader, follower = network["a"], network["b"]
    late_us = network.now_us + 10 * leader.config.election_max_us
    assert not leader.has_timed_out(network.now_us)
    assert not leader.has_timed_out(leader.leadership.next_heartbeat_us)
    assert leader.has_timed_out(late_us)
    assert not follower.has_timed_out(network.now_us)
    assert follower.has_timed_out(late_us)
