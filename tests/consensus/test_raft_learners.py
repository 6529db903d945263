"""Learners receive all blocks, count in no majority, and are promoted once they have caught up.

Section numbers refer to the dissertation (Ongaro 2014): 4.2.1 on catching up new servers.
"""

from dataclasses import replace

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
from bitnexus.consensus.elections import LEARNER_TIMEOUT_FACTOR
from bitnexus.consensus.learners import Round
from bitnexus.consensus.membership.changes import ChangeError, ChangeKind, ChangeRefusal
from bitnexus.consensus.messages import PreVoteRequest, VoteReply, VoteRequest
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import Network, SlowDisks, voters

ADD, PROMOTE, REMOVE = ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE
LONG_SAVE_US = 350 * MILLISECOND_US
"""Longer than a catch-up round may take."""


def learning_network(delays=None):
    """Returns a cluster of three led by `a`, with the caught-up but unpromoted learner `d`."""
    network = Network(3, delays=delays)
    network.elect("a")
    network.run(60 * MILLISECOND_US)
    network.join("d")
    network.change("a", ADD, "d")
    network.settle()
    assert (2, 2) == (network["d"].log.saved_index, network["a"].log.commit_index)
    return network


# Counted in no majority (§4.2.1)


def test_learner_does_not_count_for_commit():
    """A block that the leader and a learner have saved is on only one voter's disk."""
    network = learning_network()
    network.propose("a", transaction(1))
    network.settle("ad")
    assert (3, 2) == (network["d"].log.saved_index, network["a"].log.commit_index)
    network.settle("ab")
    assert network["a"].log.commit_index == 3


def test_learner_does_not_count_for_an_election():
    """A learner gets no vote request, and its reply is not counted."""
    network = learning_network()
    network.stand("b")
    assert network.sent("b", "d", VoteRequest) == []
    network.step("b", "d", VoteReply(2, granted=True, wall_us=0))
    assert Role.CANDIDATE is network.role("b")
    network.step("b", "c", VoteReply(2, granted=True, wall_us=0))
    assert Role.LEADER is network.role("b")


def test_learner_does_not_confirm_a_read():
    network = learning_network()
    network.read("a", 1)
    network.settle("ad")
    assert network.hosts["a"].reads == {}
    network.settle("ab")
    assert {1: 2} == network.hosts["a"].reads


def test_learner_does_not_keep_a_leader():
    """A leader in contact with only a learner has lost its quorum."""
    network = learning_network()
    network.crash("b")
    network.crash("c")
    network.run(network.config.election_max_us + 60 * MILLISECOND_US)
    assert Role.FOLLOWER is network.role("a")


def test_learner_waits_long_without_a_leader():
    """The learner forgets the silent leader, and leaves the election to the voters."""
    network = learning_network()
    network.read("d", 1)
    for name in "abc":
        network.crash(name)
    network.run((LEARNER_TIMEOUT_FACTOR - 1) * network.config.election_max_us)
    assert (Role.FOLLOWER, None) == (network.role("d"), network["d"].leader)
    assert network.sent("d", "b", PreVoteRequest) == []
    assert {1: None} == network.hosts["d"].reads


def network_that_needs_a_learner():
    """Returns a network in which only `a` has the promotion of `d`, whose log has a later term.

    `d` got that term from `b`, which was elected with the vote of `c` and is permanently down.
    """
    network = learning_network()
    network.change("a", PROMOTE, "d")
    network.settle("ad")
    network.crash("c")
    network.start("c")
    network.stand("b")
    network.drop("b", "a")
    network.deliver("b", "c", VoteRequest)
    network.finish_save("c")
    network.deliver("c", "b", VoteReply)
    network.drop("b", "c")
    network.settle("bd")
    network.crash("a")
    network.start("a")
    network.crash("b")
    network.bag.clear()
    assert ("abcd", "abc") == (voters(network, "a"), voters(network, "d"))
    return network


def test_learner_with_the_longest_log_leads_until_a_voter_can():
    """Otherwise `a` would wait forever for the vote of `d`, which must refuse it.

    "A server that is not part of its own latest configuration … should still start new elections"
    (§4.2.2).
    """
    network = network_that_needs_a_learner()
    assert network.run(20 * SECOND_US, lambda: network.leader in {"a", "c"})
    network.run(SECOND_US)
    assert 1 == len({network[name].log.last_tip.hash for name in "acd"})


def network_led_by_a_learner():
    """Returns the network of `network_that_needs_a_learner` after `d` has been elected."""
    network = network_that_needs_a_learner()
    network.now_us += LEARNER_TIMEOUT_FACTOR * network.config.election_max_us
    network.stand("d")
    network.deliver("d", kind=VoteRequest)
    network.finish_saves("ac")
    network.deliver(kind=VoteReply)
    network.finish_save("d")
    assert Role.LEADER is network.role("d")
    return network


def test_learner_that_leads_commits_first():
    """No voter can replace the learner until a block of the learner's term is committed."""
    network = network_led_by_a_learner()
    network.settle()
    assert Role.FOLLOWER is network.role("d")
    assert network.leader in {"a", "c"}


def test_learner_that_led_waits_long_again():
    """After stepping down, the learner waits as long as after losing any other leader.

    Only a server that long has no leader and "is not part of its own latest configuration … should
    still start new elections" (§4.2.2).
    """
    network = network_led_by_a_learner()
    for name in "ac":
        network.crash(name)
    longest_us = network.config.election_max_us
    assert network.run(2 * longest_us, lambda: network.role("d") is Role.FOLLOWER)

    def asks():
        return network.role("d") is Role.PRE_CANDIDATE

    assert not network.run((LEARNER_TIMEOUT_FACTOR - 1) * longest_us, asks)
    assert network.run(3 * longest_us, asks)


# Rounds (§4.2.1)


def test_learner_is_promoted_once_caught_up():
    """The leader promotes it at the heartbeat after its first heartbeat reply."""
    network = learning_network()
    assert voters(network, "a") == "abc"
    beat_us = network.config.idle_heartbeat_us + 10 * MILLISECOND_US
    assert network.run(2 * beat_us, lambda: voters(network, "a") == "abcd")
    assert network.run(beat_us, lambda: voters(network, "d") == "abcd")
    assert 3 == network["a"].log.roster.latest_index


def test_dead_learner_is_not_promoted():
    """This holds for a learner that never started and for one that died after catching up."""
    network = learning_network()
    network.crash("d")
    network.now_us += network.config.election_min_us
    network.run(10 * SECOND_US)
    assert voters(network, "a") == "abc"
    network.change("a", REMOVE, "d")
    network.run(SECOND_US)
    network.change("a", ADD, "e")
    network.run(10 * SECOND_US)
    assert ("abc", frozenset([member_id("e")])) == (
        voters(network, "a"),
        network["a"].log.roster.latest.learners,
    )


def test_learner_is_not_promoted_while_it_falls_behind():
    """A round that takes an election timeout counts only if it leaves nothing to send."""
    network = Network(3, delays=SlowDisks(LONG_SAVE_US, "d"))
    network.elect("a")
    network.join("d")
    network.change("a", ADD, "d")
    for number in range(250):
        network.propose("a", transaction(number))
        network.run(20 * MILLISECOND_US)
    assert voters(network, "a") == "abc"
    assert network["d"].log.saved_index > 150
    assert network.run(2 * SECOND_US, lambda: voters(network, "a") == "abcd")


def test_promotion_waits_for_another_change():
    """Changes happen one at a time, so the removal completes first (§4.1)."""
    network = learning_network()
    network.change("a", REMOVE, "c")
    network.tick("a")
    assert (voters(network, "a"), 3) == ("ab", network["a"].log.last_index)
    assert network.run(200 * MILLISECOND_US, lambda: voters(network, "a") == "abd")


def test_operator_can_promote_a_caught_up_learner_at_once():
    network = learning_network()
    network.change("a", PROMOTE, "d")
    assert voters(network, "a") == "abcd"


def test_new_leader_restarts_the_catch_up_round():
    """A learner that had caught up must complete another round with the new leader."""
    network = learning_network()
    network.elect("b", among="abc")
    with pytest.raises(ChangeError) as refusal:
        network.change("b", PROMOTE, "d")
    assert ChangeRefusal.NOT_CAUGHT_UP is refusal.value.reason
    assert network.run(SECOND_US, lambda: voters(network, "b") == "abcd")


# One round


def test_round_ends_with_its_last_block():
    """The next round then starts, with the current end of the log as its target."""
    first = Round(target_index=5, began_us=100)
    first.acknowledged(4, last_index=9, now_us=150, within_us=100)
    assert Round(5, 100) == first
    first.acknowledged(5, last_index=9, now_us=199, within_us=100)
    assert Round(9, 199, was_short=True) == first


@pytest.mark.parametrize(
    ("last_index", "is_near"), [(9, False), (5, True)], ids=["more to send", "nothing to send"]
)
def test_long_round(last_index, is_near):
    """A long round counts as caught up only if nothing is left to send."""
    first = Round(target_index=5, began_us=100, was_short=True)
    first.acknowledged(5, last_index=last_index, now_us=200, within_us=100)
    assert Round(last_index, 200, was_short=is_near) == first


@pytest.mark.parametrize(
    ("match_index", "now_us", "is_near"),
    [(8, 199, True), (8, 200, False), (9, 10_000, True)],
    ids=["on time", "too long", "all there"],
)
def test_present_round_counts_too(match_index, now_us, *, is_near):
    """A learner that completed a short round and then stalled is no longer caught up."""
    present = Round(target_index=9, began_us=100, was_short=True)
    assert is_near == present.is_near(match_index, now_us=now_us, within_us=100)
    assert not Round(9, 100).is_near(match_index, now_us=now_us, within_us=100)


# Read replicas


def replica_network():
    """Return a cluster of three that `a` leads, with the caught-up read replica `d`."""
    network = Network(3)
    network.elect("a")
    network.run(60 * MILLISECOND_US)
    network.join("d")
    network["d"].config = replace(network["d"].config, is_read_replica=True)
    network.change("a", ADD, "d")
    network.run(2 * SECOND_US)
    return network


def test_no_leader_promotes_a_read_replica_automatically():
    network = replica_network()
    network.crash("a")
    network.run(3 * SECOND_US)
    network.propose(network.leader, transaction(1))
    network.run(SECOND_US)

    assert network["b"].log.last_index == network["d"].log.commit_index
    assert {member_id("d")} == network["b"].log.roster.latest.learners


def test_needed_read_replica_leads_until_a_voter_can():
    """Only `a` has the promotion of `d`, and so needs its vote, but `d` has a newer log."""
    network = network_that_needs_a_learner()
    network["d"].config = replace(network.config, is_read_replica=True)
    assert network.run(10 * SECOND_US, lambda: network.leader in {"a", "c"})
    network.run(SECOND_US)
    assert "abc" == voters(network, "a")
    assert Role.FOLLOWER is network.role("d")


@pytest.mark.parametrize("was_needed", [False, True])
def test_read_replica_does_not_campaign_unless_its_vote_is_needed(was_needed):
    """A request for its vote counts only until the next leader."""
    network = network_that_needs_a_learner() if was_needed else replica_network()
    network["d"].config = replace(network.config, is_read_replica=True)
    assert network.run(10 * SECOND_US, lambda: network.leader in {"a", "c"})
    network.run(SECOND_US)
    for name in set(network.up) - {"c", "d"}:
        network.crash(name)
    duration_us = 3 * LEARNER_TIMEOUT_FACTOR * network["d"].config.election_max_us
    network.run(duration_us, until=lambda: network.role("d") is not Role.FOLLOWER)

    assert Role.FOLLOWER is network.role("d")


def test_a_promoted_read_replica_is_an_ordinary_voter():
    network = replica_network()
    network.change("a", PROMOTE, "d")
    network.run(SECOND_US)
    network.crash("a")
    network.elect("d")

    assert "d" == network.leader
