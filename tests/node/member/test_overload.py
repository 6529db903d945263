"""Admission control preserves goodput at twice the capacity, tested in virtual time.

Batches queue, are decoded one at a time and complete later, as on a CPU-bound node. Admission
control, the member's loop and the submission queue are the production classes.
"""

import asyncio
from collections import deque
from typing import NamedTuple

import pytest

from bitnexus.consensus.block import encode_transaction
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.effects import Effects, Load
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.protocol.outcomes import Wait
from tests.node.runtime.fake_replica import fake_raft, member_loop

WAIT_US = 500_000
BATCH = 250
READ_US = 5_000
"""The time to decode a batch, which gives a capacity of 50,000 transactions per second."""
COMMIT_US = 100_000
"""The interval at which all submitted transactions complete together, as with a busy disk."""
STEPS_PER_S = 1_000_000 // READ_US
NOTHING = Effects((), None, (), (), (), has_new_members=False, more=False)
RAWS = [
    encode_transaction(
        transaction_id=number.to_bytes(16, "big"), user_id="alice", kind="deposit", payload=number
    )
    for number in range(BATCH)
]


class Clock:
    """Replaces the loop's clock."""

    now_us = 1_000_000

    def monotonic_ns(self):
        return self.now_us * 1_000


class BurstReplica:
    """A fake replica that completes transactions in bursts."""

    def __init__(self, clock):
        self.applied_index = 0
        self.halt_reason = None
        self.raft = fake_raft(has_timed_out=lambda _now_us: False)
        self.seal_us = NEVER_US
        self.is_stalled = False
        self.answered = self.transactions_answered = 0
        self._clock = clock
        self._given = 0

    @property
    def load(self):
        return Load(0, self._given, 0)

    def set_disk_status(self, shortage):
        """Ignore the disk status."""

    def wake_us(self):
        return NEVER_US

    def advance(self, _now_us, _wall_us):
        """Ignore the clock."""

    def tick(self, _now_us, _wall_us):
        """Ignore the tick."""

    def submit(self, *submissions):
        self._given += BATCH * len(submissions)

    def pump(self):
        """Complete the pending transactions if the interval has passed."""
        if not self.is_stalled and self._clock.now_us % COMMIT_US == 0:
            self.answered += self._given
            self.transactions_answered += self._given
            self._given = 0
        return NOTHING


class Node:
    """A member with admission control and a queue of undecoded batches."""

    def __init__(self, clock):
        self.clock = clock
        self.replica = BurstReplica(clock)
        self.unread = deque()
        self.longest_us = 0
        admission = Admission(wait_us=WAIT_US, arriving=lambda: BATCH * len(self.unread))
        self.loop = member_loop(self.replica, admission)

    async def step(self, offered):
        """Advance by the decoding time of one batch, while new batches arrive."""
        self.clock.now_us += READ_US
        for _ in range(offered):
            if not self.loop.is_overloaded:
                self.unread.append(self.clock.now_us)
        if self.unread and not self.replica.is_stalled:
            self.longest_us = max(self.longest_us, self.clock.now_us - self.unread.popleft())
            self.loop.submit(Submission(RAWS, wait=Wait.COMMITTED, on_done=lambda _: None))
        self.loop._driver.wake()
        await asyncio.sleep(0)


class Second(NamedTuple):
    """One second's completed transactions, and the longest wait of a batch decoded in it."""

    answered: int
    longest_us: int


async def work(node, *, multiple, seconds, stalled=()):
    """Offer a multiple of the capacity, with a half-second disk stall in the given seconds."""
    node.loop.start(lambda _member, _lane, _message: True)
    found = []
    for second in range(seconds):
        for step in range(STEPS_PER_S):
            node.replica.is_stalled = second in stalled and step < STEPS_PER_S // 2
            await node.step(multiple)
        found.append(Second(node.replica.answered, node.longest_us))
        node.replica.answered = node.longest_us = 0
    node.loop.stop()
    await node.loop.close()
    return found


@pytest.fixture
def node(monkeypatch):
    """An idle node in virtual time."""
    clock = Clock()
    monkeypatch.setattr("bitnexus.node.runtime.loop.time", clock)
    return Node(clock)


@pytest.mark.parametrize("multiple", [2, 10])
def test_overload_does_not_reduce_goodput(node, multiple):
    """An admitted batch must not be checked again after decoding.

    Later arrivals would get it refused, which would look like low capacity and cause even more
    refusals.
    """
    seconds = asyncio.run(work(node, multiple=multiple, seconds=6))[2:]
    assert min(second.answered for second in seconds) >= 0.9 * BATCH * STEPS_PER_S
    assert max(second.longest_us for second in seconds) <= 1.2 * WAIT_US


def test_throughput_recovers_after_a_disk_stall(node):
    seconds = asyncio.run(work(node, multiple=2, seconds=6, stalled={2}))[3:]
    assert min(second.answered for second in seconds) >= 0.9 * BATCH * STEPS_PER_S
