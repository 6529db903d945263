"""A backoff ends with its cause, and its reset adds no resends to an overload."""

from pathlib import Path

import pytest

from bitnexus.consensus.log import WINDOW_BLOCKS
from bitnexus.consensus.messages import Forward, RepairRequest
from bitnexus.node.member.backoff import MAX_BACKOFF_US, Backoff
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.storage.errors import NoSpaceError
from tests.node.replica_network import ReplicaNetwork, ids, transaction

SECOND_US = 1_000_000
NO_SPACE = NoSpaceError(Path("data"), free_bytes=0, needed_bytes=1)


@pytest.fixture
def network(monkeypatch):
    monkeypatch.setattr("bitnexus.node.member.mempool.OVERFLOW_FACTOR", 0)  # refuses resends too
    network = ReplicaNetwork(limits=QueueLimits(transactions=3))
    network.elect()
    return network


def watch(network, kind):
    """Return a list that receives the delivered messages of one kind."""
    seen = []
    network.held = lambda message: isinstance(message, kind) and seen.append(message)
    return seen


def fill_queue(network):
    network.leader.is_sealing_paused = True
    network.submit(network.leader, *map(transaction, (1, 2, 3)))


def test_delay_doubles_up_to_the_cap_until_it_is_reset():
    backoff, delays_s = Backoff(), []
    for _ in range(8):
        backoff.extend(5, SECOND_US)
        delays_s.append((backoff.due_us - 5) / SECOND_US)
    assert [1, 2, 4, 8, 16, 32, 64, 64] == delays_s
    assert MAX_BACKOFF_US == backoff.delay_us
    backoff.reset()
    assert 0 == backoff.due_us
    backoff.extend(5, SECOND_US)
    assert SECOND_US + 5 == backoff.due_us


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("refused_s", [4, 16])
def test_refused_write_commits_soon_after_the_leader_has_capacity(network, refused_s, is_busy):
    fill_queue(network)
    network.submit(network.followers()[0], transaction(9), wait=Wait.ACCEPTED)
    network.run_for(refused_s * SECOND_US)
    network.leader.is_sealing_paused = False
    for number in range(100, 115):
        network.run_for(SECOND_US // 10)
        if is_busy:
            network.submit(network.leader, transaction(number))
    assert ids(9)[0] in network.committed_ids(network.leader)


def test_refused_write_commits_soon_after_the_disks_have_space(network):
    """No block is committed in between, so only the leader can report the change."""
    leader, (follower, _) = network.leader, network.followers()
    for replica in network.running:
        replica.set_disk_status(NO_SPACE)
    network.run_for(SECOND_US // 2)
    follower.set_disk_status(None)
    network.submit(follower, transaction(9), wait=Wait.ACCEPTED)
    network.settle()
    follower.set_disk_status(NO_SPACE)
    network.run_for(16 * SECOND_US)
    assert [] == network.committed_ids(leader)
    for replica in network.running:
        replica.set_disk_status(None)
    network.run_for(3 * SECOND_US // 2)
    assert ids(9) == network.committed_ids(leader)


def test_batch_whose_first_copy_was_lost_commits_soon_after_the_refusals(network):
    """Its client gets no refusal, because the leader could still receive the first copy."""
    fill_queue(network)
    network.held = lambda message: isinstance(message, Forward)
    network.submit(network.followers()[0], transaction(8), transaction(9), is_ordered=True)
    network.settle()
    network.held = lambda _: False
    network.run_for(16 * SECOND_US)
    network.leader.is_sealing_paused = False
    network.run_for(3 * SECOND_US // 2)
    assert ids(1, 2, 3, 8, 9) == network.committed_ids(network.leader)


def test_commits_of_an_overloaded_leader_do_not_reset_the_backoff(network):
    leader, forwards = network.leader, watch(network, Forward)
    fill_queue(network)
    network.submit(network.followers()[0], transaction(9), wait=Wait.ACCEPTED)
    for first in range(100, 196, 3):
        network.run_for(SECOND_US // 2)
        leader.is_sealing_paused = False
        network.run_for(30_000)
        leader.is_sealing_paused = True
        network.submit(leader, *map(transaction, range(first, first + 3)))
    assert 96 == len(network.committed_ids(leader))
    assert 5 == len(forwards)  # after 0, 1, 3, 7 and 15 s


def test_damaged_block_is_requested_as_soon_as_a_peer_reconnects(network):
    leader = network.leader
    for number in range(1, WINDOW_BLOCKS + 10):  # block 2 leaves the leader's memory
        network.submit(leader, transaction(number))
        network.run_for(10_000)
    peers = [follower.raft.member for follower in network.followers()]
    for peer in peers:
        network.crash(peer)
    leader.block_repair.note(2, "a flipped bit")
    network.run_for(40 * SECOND_US)
    requests = watch(network, RepairRequest)
    for peer in peers:
        network.start(peer)
        leader.reachable(peer)
    network.settle()
    assert [2] == [request.index for request in requests]


def test_repair_that_lacked_disk_space_resumes_when_there_is_space(network):
    leader = network.leader
    leader.block_repair.note(1, "a flipped bit")
    leader.block_repair.unwritten(1, network.now_us)
    leader.set_disk_status(NO_SPACE)
    assert () == leader.pump().repairs
    leader.set_disk_status(None)
    assert [1] == [block.index for block in leader.pump().repairs]
