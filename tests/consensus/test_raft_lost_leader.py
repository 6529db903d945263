"""Members that have lost their leader."""

from unittest import mock

import pytest

from bitnexus.consensus.messages import Append, PreVoteReply, PreVoteRequest, VoteReply, VoteRequest
from bitnexus.consensus.ready import Role
from tests.consensus.raft_network import Network, SlowDisks

SECOND_US = 1_000_000


@pytest.mark.parametrize("size", [3, 4])
def test_a_split_vote_after_a_lost_leader_is_soon_resolved(size):
    """Candidates do not wait for the dead leader's vote, so the next election starts at once.

    In a cluster of four, all three survivors are needed, so one refusal loses the election.
    """
    network = Network(size)
    network.elect("a")
    network.crash("a")
    network.drop("a")
    for name in network.up:
        network.unreachable(name, "a")
    network.now_us = max(network[name].wake_us() for name in "bc")
    for name in "bc":
        network.tick(name)
    network.deliver(kind=PreVoteRequest)
    network.deliver(kind=PreVoteReply)
    assert [Role.CANDIDATE] * 2 == [network.role(name) for name in "bc"]
    network.finish_saves()
    network.deliver(kind=VoteRequest)
    network.deliver(kind=VoteReply)

    soon_us = network.now_us + network.config.election_min_us
    assert all(network[name].wake_us() < soon_us for name in "bc")
    assert network.run(SECOND_US, lambda: network.leader is not None)


def test_member_that_cannot_lead_forgets_a_silent_leader():
    """Otherwise it would never ask its peers for the current leader."""
    network = Network()
    network.elect("a")
    learner = network["c"]
    with mock.patch.object(learner, "_may_campaign", return_value=False):
        network.crash("a")
        network.crash("b")
        network.run(SECOND_US)
    assert learner.leader is None


def test_a_lost_leader_that_is_back_has_a_vote_again():
    """A candidate waits for the old leader's deciding vote, even if a refusal arrives first.

    The third member has a block that the others lack. It refuses at once, and each vote request
    keeps it from campaigning itself.
    """
    network = Network(delays=SlowDisks(50_000, "a"))
    network.elect("a")
    network.propose("a")
    network.deliver("a", "c", Append)
    network.finish_saves("c")
    network.crash("a")
    network.drop()
    for name in "bc":
        network.unreachable(name, "a")
    assert network["b"].wake_us() < network["c"].wake_us(), "the shorter log stands first"
    network.start("a")
    assert network.run(SECOND_US, lambda: network.leader == "b")
