"""No member's clients can starve another member's writes, and the queue stays bounded."""

from math import ceil
from random import Random

import pytest

from bitnexus.consensus.messages import Forward
from bitnexus.node.member.mempool import RESERVE_DIVISOR, Mempool, QueueLimits
from bitnexus.node.member.resends import RESEND_US
from bitnexus.node.protocol.outcomes import Wait
from tests.node.replica_network import ReplicaNetwork, ids, transaction

STEP_US = 50_000


def forward(network, follower, transactions, *, is_ordered=False):
    """Pass a forward to the leader's intake, and return the number of refused transactions."""
    message = Forward(1, tuple(transactions), is_ordered=is_ordered)
    refusal = network.leader._intake.take_forward(follower.raft.member, message, network.now_us)
    return 0 if refusal is None else len(refusal.transaction_ids)


def flood(network, fresh, *, by):
    """Let one member take each free place of the leader's queue. The leader then seals nothing."""
    leader = network.leader
    leader.is_sealing_paused = True
    if by is leader:
        while not leader.is_full:
            leader._intake.mempool.add(*next(fresh))
    else:
        while not forward(network, by, [next(fresh)[1]]):
            pass


def fresh_transactions():
    return ((ids(number)[0], transaction(number)) for number in range(1_000, 1_000_000))


def overload(network, fresh, duration_us, *, by):
    """Seal in steps, and refill the queue before any timer can fire."""
    for _ in range(duration_us // STEP_US):
        network.leader.is_sealing_paused = False
        network.settle()
        flood(network, fresh, by=by)
        network.run_for(STEP_US)


@pytest.mark.parametrize("seed", range(12))
def test_accepted_write_commits_during_another_members_flood(seed):
    random = Random(seed)
    limit = random.choice((2, 5, 70))
    network = ReplicaNetwork(seed=seed, limits=QueueLimits(transactions=limit))
    leader = network.elect()
    victim, other = random.sample(network.followers(), 2)
    flooder = random.choice((leader, other))
    fresh = fresh_transactions()
    flood(network, fresh, by=flooder)
    network.submit(victim, transaction(9), wait=Wait.ACCEPTED)
    network.run_for(STEP_US)
    overload(network, fresh, RESEND_US + 4 * STEP_US, by=flooder)
    assert ids(9)[0] in network.committed_ids(leader)


def test_leader_queues_its_own_accepted_batches_during_a_flood():
    network = ReplicaNetwork(limits=QueueLimits(transactions=4))
    leader = network.elect()
    flooder = network.followers()[0]
    fresh = fresh_transactions()
    network.submit(leader, transaction(1), transaction(2), is_ordered=True)
    flood(network, fresh, by=flooder)  # before the next pump queues the batch
    network.run_for(STEP_US)
    overload(network, fresh, 4 * STEP_US, by=flooder)
    assert set(ids(1, 2)) <= set(network.committed_ids(leader))


def test_reserve_opens_with_the_first_refusal_and_is_free_again_after_a_block():
    network = ReplicaNetwork(limits=QueueLimits(transactions=2 * RESERVE_DIVISOR))
    leader = network.elect()
    follower = network.followers()[0]
    fresh = fresh_transactions()
    flood(network, fresh, by=leader)
    assert 3 == forward(network, follower, map(transaction, (1, 2, 3)))
    assert 1 == forward(network, follower, map(transaction, (1, 2, 3)))
    assert 2 == forward(network, follower, map(transaction, (4, 5)), is_ordered=True)
    overload(network, fresh, 2 * STEP_US, by=leader)
    assert 0 == forward(network, follower, map(transaction, (4, 5, 6)), is_ordered=True)


@pytest.mark.parametrize("seed", range(20))
def test_reserve_exceeds_its_share_by_at_most_one_transaction(seed):
    random = Random(seed)
    limits = QueueLimits(random.choice((1, 64, 1_000)), random.choice((10, 20_000, 1 << 20)))
    mempool = Mempool(limits)
    offered = {b"%d" % number: bytes(random.randint(1, 500)) for number in range(100)}
    authors = dict.fromkeys(offered, "shop")
    refused = mempool.add_to_reserve(b"member", offered, authors, is_batch=False)
    assert list(offered) == [*mempool.next_block(), *refused]
    assert mempool.authors.keys() == offered.keys() - refused
    assert 1 <= len(mempool) <= ceil(limits.transactions / RESERVE_DIVISOR) + 1
    assert mempool.size_bytes < limits.size_bytes / RESERVE_DIVISOR + 501
