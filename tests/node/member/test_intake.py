"""When a leader seals, and which forwards it refuses."""

import pytest

from bitnexus.consensus.messages import AppendReply, Forward, HeartbeatReply
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.intake import PIPELINE_BLOCKS, RECOVERY_US
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.sealing_pace import SMALL_PIPELINE_BLOCKS
from bitnexus.storage.errors import NoSpaceError
from tests.node.replica_network import ReplicaNetwork, ids, transaction


def forward(network, *numbers, is_ordered=False):
    """Pass a follower's forward to the leader's intake, and return the refused ids."""
    message = Forward(1, tuple(map(transaction, numbers)), is_ordered=is_ordered)
    source = network.followers()[0].raft.member
    refusal = network.leader._intake.take_forward(source, message, network.now_us)
    return [] if refusal is None else list(refusal.transaction_ids)


@pytest.fixture
def network():
    network = ReplicaNetwork(limits=QueueLimits(transactions=4, block_transactions=2))
    network.elect()
    return network


@pytest.mark.parametrize(("size", "blocks"), [(1, SMALL_PIPELINE_BLOCKS), (2, PIPELINE_BLOCKS)])
def test_only_full_blocks_fill_the_pipeline(network, size, blocks):
    leader = network.leader
    network.held = lambda message: isinstance(message, AppendReply | HeartbeatReply)
    for number in range(blocks + 1):
        network.submit(leader, *(transaction(2 * number + offset) for offset in range(size)))
        network.settle()
    assert blocks == leader.raft.log.last_index - leader.raft.log.commit_index
    assert blocks == leader.blocks_sealed
    assert size == leader.load.queued


@pytest.mark.parametrize(
    ("expiry_us", "may_seal", "seal_us"),
    [(11, True, 11), (11, False, 11), (10, True, 10), (10, False, NEVER_US)],
)
def test_expiry_is_the_deadline_of_an_empty_queue(network, expiry_us, may_seal, seal_us):
    leader = network.leader
    leader.books.expiries.due_us = lambda: expiry_us
    assert seal_us == leader._intake.seal_us(10, may_seal=may_seal, decoding=int)


@pytest.mark.parametrize(("is_ordered", "refused"), [(False, [5, 6]), (True, [4, 5, 6])])
def test_forward_that_does_not_fit_is_refused_singly_unless_ordered(network, is_ordered, refused):
    forward(network, 1, 2, 3)
    assert ids(*refused) == forward(network, 4, 5, 6, is_ordered=is_ordered)


@pytest.mark.parametrize("is_ordered", [False, True])
def test_full_leader_refuses_no_id_that_is_applied_sealed_or_queued(network, is_ordered):
    forward(network, 1)
    network.settle()
    network.held = lambda message: isinstance(message, AppendReply)
    forward(network, 2)
    network.settle()
    forward(network, 3, 4, 5, 6)
    assert ids(7) == forward(network, 1, 2, 3, 7, is_ordered=is_ordered)


def test_forward_with_an_invalid_author_is_dropped_and_counted(network):
    message = Forward(1, (transaction(1), transaction(2)), authors=("not a name",))
    network.leader.receive(network.followers()[0].raft.member, message)
    assert 0 == network.leader.load.queued
    assert {"forwarded transaction is invalid": 2} == network.leader.dropped


def test_forward_to_a_leader_that_hands_over_a_full_disk_is_dropped_and_counted(network):
    leader = network.leader
    leader.set_disk_status(NoSpaceError("chain", free_bytes=0, needed_bytes=1))
    assert [] == forward(network, 1)
    assert 0 == leader.load.queued
    assert {"forward to a full leader": 1} == leader.dropped


def test_leader_reports_a_refusal_until_it_has_had_capacity_for_the_whole_period(network):
    intake = network.leader._intake
    leadership = network.leader.raft.leadership
    forward(network, 1, 2, 3, 4, 5)
    full_us = network.now_us + RECOVERY_US
    intake.check_capacity(full_us)
    intake.mempool.remove(ids(1, 2))
    intake.check_capacity(full_us + RECOVERY_US - 1)
    assert full_us == leadership.full_us
    intake.check_capacity(full_us + RECOVERY_US)
    assert leadership.full_us is None
