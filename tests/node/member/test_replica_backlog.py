"""A leader soon queues the accepted requests that did not fit into its own queue."""

from unittest.mock import Mock

import pytest

from bitnexus.consensus.messages import Forward
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.resends import RESEND_US
from tests.node.replica_network import ReplicaNetwork, ids, transaction


@pytest.fixture
def network():
    return ReplicaNetwork(limits=QueueLimits(transactions=3))


def test_batches_that_fit_only_one_at_a_time_commit_in_order(network):
    leader = network.elect()
    for first in range(1, 17, 2):
        network.submit(leader, transaction(first), transaction(first + 1), is_ordered=True)
    network.run_for(RESEND_US - 100_000)
    assert ids(*range(1, 17)) == network.committed_ids(leader)


def test_a_leader_that_is_elected_again_commits_its_truncated_backlog(network):
    first = network.elect()
    network.held = lambda message: isinstance(message, Forward)
    network.isolate(first.raft.member)
    for number in (1, 4):
        network.submit(first, *map(transaction, range(number, number + 3)))
        network.run_for(50_000)
    network.run_for(3_000_000)
    network.cut = set()
    network.run_for(500_000)
    assert (6, []) == (first.load.waiting, network.committed_ids(first))
    network.leader.raft.transfer_leadership(first.raft.member)
    network.run_for(RESEND_US // 2)
    assert ids(*range(1, 7)) == network.committed_ids(first)


def test_a_large_backlog_is_offered_once_per_delay(network, monkeypatch):
    """The delay of this backlog exceeds `RESEND_US`, so ordinary resends would double the work."""
    monkeypatch.setattr("bitnexus.node.member.resends.BACKLOG_TRANSACTION_US", RESEND_US // 4)
    leader = network.elect()
    leader.is_sealing_paused = True
    for first in (1, 3):
        network.submit(leader, transaction(first), transaction(first + 1), is_ordered=True)
    network.settle()
    leader._pending.unsettled_part = offers = Mock(wraps=leader._pending.unsettled_part)
    network.run_for(3 * RESEND_US // 2)
    assert offers.call_count == 2


def test_a_member_without_a_leader_does_not_wake_to_resend(network):
    network.elect()
    follower = network.followers()[0]
    network.isolate(follower.raft.member)
    network.submit(follower, transaction(1))
    network.run_for(2 * RESEND_US)
    assert follower.raft.leader is None
    for _ in range(300):
        network.run_for(10_000)
        other_timers = follower.raft.wake_us(), follower.fetching.wake_us(network.now_us)
        assert min(other_timers) == follower.wake_us()
