"""Slow disks: a leader whose save stalls hands over, and a candidate waits for its own save.

A vote or acknowledgement is sent only after its save (paper, figure 2). A slow disk therefore looks
like a slow network, and elections must allow time for it.
"""

import pytest

from bitnexus.cluster.simulation.walks.chains import transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.messages import PreVoteRequest, TimeoutNow, VoteReply, VoteRequest
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import Network, SlowDisks, led_network

# One slow disk


def test_leader_whose_save_stalls_hands_over():
    """A follower that has saved more takes over within an election timeout and two heartbeats."""
    disks = SlowDisks(2 * MILLISECOND_US, "a")
    network = led_network(delays=disks)
    disks.slow_us = 10 * SECOND_US
    index = network.propose("a", transaction(1)).index
    began_us = network.now_us
    assert network.run(SECOND_US, lambda: network.leader in {"b", "c"})
    stalled_us = network.now_us - began_us
    max_us = network.config.election_max_us
    assert max_us <= stalled_us < max_us + 2 * network.config.heartbeat_us
    assert network.run(SECOND_US, lambda: network.commit_index > index)
    network.run(5 * SECOND_US)
    assert (Role.FOLLOWER, 2) == (network.role("a"), network["b"].term)


def test_stalled_leader_asks_the_one_that_has_most():
    """The leader steps down when it sends TimeoutNow, because its disk is stalled."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a", "c")
    network.finish_save("c")
    network.deliver("c", "a")
    network.now_us += network.config.heartbeat_us
    network.tick("a")
    network.deliver("b", "a")
    network.bag.clear()
    leadership = network["a"].leadership
    network.now_us += network.config.election_max_us
    for progress in leadership.followers.values():
        progress.last_contact_us = network.now_us
    network.tick_without_stall("a")
    assert ([TimeoutNow(1)], []) == (
        network.sent("a", "c", TimeoutNow),
        network.sent("a", "b", TimeoutNow),
    )
    assert Role.FOLLOWER is network.role("a")


def test_leader_continues_if_no_follower_has_saved_more():
    """If the others are equally slow, an election would only cost time."""
    disks = SlowDisks(2 * MILLISECOND_US)
    network = led_network(delays=disks)
    disks.slow_us = 10 * SECOND_US
    network.propose("a", transaction(1))
    network.run(5 * SECOND_US)
    assert (Role.LEADER, 1) == (network.role("a"), network["a"].term)


@pytest.mark.parametrize(("saving_us", "is_overtaken"), [(399_999, False), (400_000, True)])
def test_quicker_member_overtakes(saving_us, *, is_overtaken):
    """A follower overtakes if it acknowledges in under half of the leader's current save time."""
    network = led_network()
    network.propose("a", transaction(1))
    network.deliver("a", "b")
    network.now_us += 200 * MILLISECOND_US
    network.advance("a")
    network.finish_save("b")
    network.deliver("b", "a")
    leadership = network["a"].leadership
    assert is_overtaken == leadership.is_overtaken(saving_us)


def test_learner_never_overtakes():
    """Only a voter's progress is a reason to hand over."""
    network = led_network()
    network.join("d")
    network.change("a", ChangeKind.ADD, "d")
    network.settle()
    network.propose("a", transaction(1))
    leadership = network["a"].leadership
    overtaken = []
    for name in "db":
        network.deliver("a", name)
        network.finish_save(name)
        network.deliver(name, "a")
        overtaken.append(leadership.is_overtaken(SECOND_US))
    assert [False, True] == overtaken


def test_member_whose_save_stalls_does_not_campaign():
    """Its vote for itself would not become durable in time either."""
    network = Network(3)
    network.step("a", "b", VoteRequest(1, last_index=0, last_term=0, transfer=False, wall_us=0))
    network.hosts["a"].save_due_us = 10 * SECOND_US
    for name in "bc":
        network.crash(name)
    network.run(9 * SECOND_US)
    assert (1, []) == (network["a"].term, [line for line in network.trace if "PreVote" in line])
    network.run(3 * SECOND_US)
    assert Role.PRE_CANDIDATE is network.role("a")
    assert any("PreVoteRequest term=2" in line for line in network.trace)


# A slow vote


def test_slow_vote_is_not_a_lost_election():
    """A candidate waits for its own vote to be durable, because a new term needs another save."""
    network = Network(3, delays=SlowDisks(5 * SECOND_US, "a"))
    network.now_us = network["a"].wake_us()
    network.tick("a")
    network.deliver("a", kind=PreVoteRequest)
    network.deliver(target="a")
    assert (Role.CANDIDATE, 1) == (network.role("a"), network["a"].term)
    for name in "bc":
        network.crash(name)
    network.run(4 * SECOND_US)
    assert (Role.CANDIDATE, 1) == (network.role("a"), network["a"].term)


def test_election_timeout_restarts_after_the_vote_is_saved():
    """A candidate's election timeout restarts when it can send its requests (paper §5.2)."""
    network = Network(3)
    network.now_us = network["a"].wake_us()
    network.tick("a")
    network.deliver("a", kind=PreVoteRequest)
    network.deliver(target="a")
    network.now_us += network.config.election_min_us - 1
    network.advance("a")
    network.finish_save("a")
    assert network["a"].wake_us() >= network.now_us + network.config.election_min_us - 1
    assert [VoteRequest] == [type(message) for message in network.sent("a", "b", VoteRequest)]
    network.step("a", "b", VoteReply(1, granted=True, wall_us=0))
    assert Role.LEADER is network.role("a")


# All disks slow


def is_idle(network):
    """Whether the leader has committed its whole log."""
    log = network[network.leader].log if network.leader else None
    return log is not None and log.last_index == log.commit_index


@pytest.mark.parametrize("size", [3, pytest.param(5, marks=pytest.mark.thorough)])
@pytest.mark.parametrize(
    "save_ms",
    [
        pytest.param(300, marks=pytest.mark.thorough),
        400,
        pytest.param(500, marks=pytest.mark.thorough),
    ],
)
def test_slow_disks_everywhere(save_ms, size):
    """With the default timeouts, a cluster elects a leader and commits.

    In 30 virtual seconds with one block in flight at a time, the seeds gave 95 or 96 commits with
    saves of 300 ms, 65 to 71 with 400 ms, and 45 to 51 with 500 ms. One cluster of five needed
    twenty elections for its first leader, and made 20 commits.
    """
    for seed in range(3):
        network = Network(size, seed=seed, delays=SlowDisks(save_ms * MILLISECOND_US, "abcde"))
        number = 0
        while network.run(30 * SECOND_US - network.now_us, lambda n=network: is_idle(n)):
            network.propose(network.leader, transaction(number))
            number += 1
        assert network.commit_index >= 20
