"""No timer sends data again while that data is queued on a slow link."""

from collections import deque

import pytest

from bitnexus.consensus.log import WINDOW_BLOCKS
from bitnexus.consensus.messages import Append, BlocksReply, Forward, decode_message
from bitnexus.node.member.channel import Channel, channel_of
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.protocol.outcomes import Wait
from tests.node.replica_network import ReplicaNetwork, transaction

SECOND_US = 1_000_000
PAYLOAD_BYTES = 50_000
BYTES_PER_S = 400_000


class SlowNetwork(ReplicaNetwork):
    """The bulk messages to `narrow` share a link that loses nothing."""

    def __init__(self, size=3, **options):
        super().__init__(size, **options)
        self.narrow, self.carried, self.free_us, self.queued = None, 0, 0, deque()
        self.elect()

    def _deliver(self):
        if self.queued and self.queued[0][0] <= self.now_us:
            self._wire.appendleft(self.queued.popleft()[1])
        elif self._wire and self._wire[0][1] == self.narrow:
            message = decode_message(raw := self._wire[0][2])
            if isinstance(message, BlocksReply | Forward) or channel_of(message) is Channel.BULK:
                self.carried += len(raw)
                self.free_us = max(self.free_us, self.now_us) + len(raw) * SECOND_US // BYTES_PER_S
                self.queued.append((self.free_us, self._wire.popleft()))
                return True
        return super()._deliver()

    def write(self, replica, *, batches, size, **options):
        for first in range(1, batches * size, size):
            batch = (transaction(one, "x" * PAYLOAD_BYTES) for one in range(first, first + size))
            self.submit(replica, *batch, **options)
            self.settle()

    def copies_until_applied(self, replica, count):
        """Return how many times the link has carried each transaction, on average."""
        while replica.transactions_applied < count:
            self.run_for(SECOND_US // 10)
            assert self.now_us < 100 * SECOND_US
        return self.carried / (count * PAYLOAD_BYTES)


def test_queued_appends_are_not_sent_again():
    network = SlowNetwork()
    follower = network.followers()[0]
    network.narrow = follower.raft.member
    network.write(network.leader, batches=6, size=20)
    assert 1 < network.copies_until_applied(follower, 120) < 1.05


def test_large_append_that_is_lost_is_sent_again_soon():
    network = SlowNetwork()
    network.held = lambda message: isinstance(message, Append)
    network.write(network.leader, batches=1, size=20)
    network.held = lambda _: False
    network.run_for(SECOND_US // 4)
    assert [20] * 3 == [one.transactions_applied for one in network.running]


@pytest.mark.parametrize("is_ordered", [False, True])
def test_queued_forwards_are_not_sent_again(is_ordered):
    network = SlowNetwork()
    follower, network.narrow = network.followers()[0], network.leader.raft.member
    network.write(follower, batches=6, size=15, is_ordered=is_ordered)
    assert 1 < network.copies_until_applied(follower, 90) < 1.05


@pytest.mark.parametrize("is_ordered", [False, True])
def test_refusal_of_one_forward_does_not_resend_the_queued_forwards(is_ordered):
    network = SlowNetwork(limits=QueueLimits(transactions=200))
    leader, follower = network.leader, network.followers()[0]
    network.narrow = leader.raft.member
    wait = Wait.COMMITTED if is_ordered else Wait.ACCEPTED
    network.write(follower, batches=30, size=5, is_ordered=is_ordered, wait=wait)
    for first in range(1_000, 3_000, 200):
        leader.is_sealing_paused = True
        network.submit(leader, *map(transaction, range(first, first + 200)))
        network.run_for(SECOND_US // 2)
        leader.is_sealing_paused = False
        network.run_for(3 * SECOND_US // 2)
    network.run_for(10 * SECOND_US)
    assert 0 == follower.load.waiting
    assert network.carried / (150 * PAYLOAD_BYTES) < 1.5


@pytest.mark.parametrize("members", [3, 5])
def test_catch_up_does_not_request_queued_ranges_again(members):
    network = SlowNetwork(members)
    member = network.followers()[0].raft.member
    network.crash(member)
    network.write(network.leader, batches=60, size=4)
    for number in range(WINDOW_BLOCKS):
        network.submit(network.leader, transaction(1_000 + number))
        network.run_for(10_000)
    network.narrow = member
    assert 1 < network.copies_until_applied(network.start(member), 240) < 1.25
