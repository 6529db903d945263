"""New writes cannot starve a write that a member has accepted, and the queue stays bounded."""

from itertools import count
from random import Random

import pytest

from bitnexus.consensus.messages import Forward
from bitnexus.node.member.mempool import MAX_QUEUED_BLOCKS, SMALL_BYTES, Mempool, QueueLimits
from bitnexus.node.member.resends import RESEND_US
from bitnexus.node.protocol.outcomes import Wait
from tests.node.replica_network import ReplicaNetwork, ids, transaction

STEP_US = 50_000


def forward(network, follower, *numbers, **flags):
    """Pass a forward to the leader's intake, and return the number of refused transactions."""
    message = Forward(1, tuple(map(transaction, numbers)), **flags)
    refusal = network.leader._intake.take_forward(follower.raft.member, message, network.now_us)
    return 0 if refusal is None else len(refusal.transaction_ids)


def fill_queue(network, follower, numbers):
    """Take each free place of the leader's queue. The leader then seals nothing."""
    network.leader.is_sealing_paused = True
    while not forward(network, follower, next(numbers)):
        pass


@pytest.mark.parametrize("seed", range(20))
def test_accepted_writes_commit_after_one_resend_during_a_flood(seed):
    random = Random(seed)
    limit = random.choice((2, 5, 70))
    network = ReplicaNetwork(seed=seed, limits=QueueLimits(transactions=limit))
    leader = network.elect()
    victim, flooder = random.choices(network.followers(), k=2)
    accepted = range(1, random.randint(2, limit))
    numbers = count(1_000)
    fill_queue(network, flooder, numbers)
    network.submit(victim, *map(transaction, accepted), wait=Wait.ACCEPTED)
    for _ in range(RESEND_US // STEP_US + 5):
        network.submit(victim, transaction(next(numbers)))
        network.run_for(STEP_US)
        leader.is_sealing_paused = False
        network.settle()
        fill_queue(network, flooder, numbers)  # before any timer can fire
    assert set(ids(*accepted)) <= set(network.committed_ids(leader))


def test_only_resent_single_transactions_exceed_the_limit_and_only_by_the_limit():
    network = ReplicaNetwork(limits=QueueLimits(transactions=2))
    leader = network.elect()
    follower = network.followers()[0]
    fill_queue(network, follower, count(1_000))
    assert 1 == forward(network, follower, 1)
    assert 1 == forward(network, follower, 1, is_resent=True, is_ordered=True)
    assert 1 == forward(network, follower, 1, 2, 3, is_resent=True)
    assert 4 == leader.load.queued


def test_resent_transactions_are_limited_in_bytes_but_not_in_work():
    large = bytes(SMALL_BYTES + 1)
    mempool = Mempool(QueueLimits(size_bytes=100 * len(large)))
    mempool.per_block = 1
    new = sum(mempool.add(b"new %d" % number, large) for number in range(300))
    assert MAX_QUEUED_BLOCKS + 1 == new
    for number in range(300):
        mempool.add(b"resent %d" % number, large, is_resent=True)
    assert new + 100 == len(mempool)


def test_overflow_takes_no_place_from_new_writes_and_is_freed_by_a_block():
    mempool = Mempool(QueueLimits(transactions=1, size_bytes=3))
    for _ in range(2):
        assert mempool.add(b"first", b"abc")
        assert mempool.add(b"resent", b"abc", is_resent=True)
        mempool.remove([b"first"])
        assert mempool.add(b"new", b"abc")
        mempool.remove(mempool.next_block())


def test_new_write_does_not_travel_with_a_resend():
    network = ReplicaNetwork(limits=QueueLimits(transactions=2))
    leader = network.elect()
    follower = network.followers()[0]
    fill_queue(network, follower, count(1_000))
    network.submit(follower, transaction(1), wait=Wait.ACCEPTED)
    network.settle()
    network.submit(follower, transaction(2))
    follower.reachable(leader.raft.member)  # resends everything in the next pump
    network.settle()
    assert [True, False] == list(map(leader.is_pending, ids(1, 2)))


def test_a_resend_needs_two_messages_however_its_refused_writes_alternate():
    network = ReplicaNetwork()
    leader = network.elect()
    follower = network.followers()[0]
    leader.is_sealing_paused = True
    leader._intake.mempool.per_block = 1  # the leader now refuses only the large records
    network.submit(leader, *map(transaction, range(1_000, 1_100)))
    records = [transaction(number, "x" * (number % 2 * 1_100)) for number in range(1, 41)]
    network.submit(follower, *records, wait=Wait.ACCEPTED)
    network.settle()
    sent = []
    network.held = sent.append
    network.run_for(RESEND_US + STEP_US)
    forwards = [message for message in sent if isinstance(message, Forward)]
    assert [20, 20] == [len(message.transactions) for message in forwards]
    assert [False, True] == [message.is_resent for message in forwards]
