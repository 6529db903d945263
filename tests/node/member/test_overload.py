"""Twice the load costs no goodput: a node with its admission control, in virtual time.

Batches arrive, wait until one is read at a time, and are answered a while later: as at a node whose
processor is the bottleneck. Admission, the member's loop and its submissions are the shipped ones.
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
from bitnexus.node.outcomes import Wait
from tests.node.runtime.test_loop_timers import fake_raft, member_loop

WAIT_US = 500_000
BATCH = 250
READ_US = 5_000
"""What it takes to read a batch: so 50,000 transactions a second can be done."""
COMMIT_US = 100_000
"""All that was given is answered so often, at once: a busy disk, and blocks in a row behind it."""
STEPS_PER_S = 1_000_000 // READ_US
NOTHING = Effects((), None, (), (), (), has_new_members=False, more=False)
RAWS = [
    encode_transaction(
        transaction_id=number.to_bytes(16, "big"), user_id="alice", kind="deposit", payload=number
    )
    for number in range(BATCH)
]


class Clock:
    """Stands where the loop looks for the time."""

    now_us = 1_000_000

    def monotonic_ns(self):
        """The virtual time."""
        return self.now_us * 1_000


class Committing:
    """A replica that answers in bursts."""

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
        """What is not answered."""
        return Load(0, self._given, 0)

    def set_disk_status(self, shortage):
        """There is room."""

    def wake_us(self):
        """Nothing is due."""
        return NEVER_US

    def advance(self, _now_us, _wall_us):
        """The clock moves."""

    def tick(self, _now_us, _wall_us):
        """Time passes."""

    def submit(self, *submissions):
        """Takes all of them."""
        self._given += BATCH * len(submissions)

    def pump(self):
        """Answers, if it is time."""
        if not self.is_stalled and self._clock.now_us % COMMIT_US == 0:
            self.answered += self._given
            self.transactions_answered += self._given
            self._given = 0
        return NOTHING


class Node:
    """A member with its admission control, and batches that wait to be read."""

    def __init__(self, clock):
        self.clock = clock
        self.replica = Committing(clock)
        self.unread = deque()
        self.longest_us = 0
        admission = Admission(wait_us=WAIT_US, arriving=lambda: BATCH * len(self.unread))
        self.loop = member_loop(self.replica, admission)

    async def step(self, offered):
        """As long as it takes to read a batch; so many are offered meanwhile."""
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
    """What was answered within it, and how long a batch that was read in it had waited at most."""

    answered: int
    longest_us: int


async def work(node, *, multiple, seconds, stalled=()):
    """Offers a multiple of what can be done; in some seconds the disk stands still for a half."""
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
    """One at rest, in virtual time."""
    clock = Clock()
    monkeypatch.setattr("bitnexus.node.runtime.loop.time", clock)
    return Node(clock)


@pytest.mark.parametrize("multiple", [2, 10])
def test_more_than_can_be_done_costs_no_goodput(node, multiple):
    """Whoever is let in is answered.

    Judged again once it is read, by those who came after it, it would be refused after all: that
    looks like slowness, which refuses even more.
    """
    seconds = asyncio.run(work(node, multiple=multiple, seconds=6))[2:]
    assert min(second.answered for second in seconds) >= 0.9 * BATCH * STEPS_PER_S
    assert max(second.longest_us for second in seconds) <= 1.2 * WAIT_US


def test_a_stall_leaves_nothing_behind(node):
    """Once the disk goes on, as much is done as before, however little was answered meanwhile."""
    seconds = asyncio.run(work(node, multiple=2, seconds=6, stalled={2}))[3:]
    assert min(second.answered for second in seconds) >= 0.9 * BATCH * STEPS_PER_S
