"""A leader soon queues the accepted requests that did not fit into its own queue."""

import pytest

from bitnexus.consensus.messages import Forward
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.replica import RESEND_US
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
