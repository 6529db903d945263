"""The submissions and coroutines that wait for a pump, and the load that they represent."""

import asyncio

import pytest

from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.driver import SUBMITTED_PER_PUMP
from bitnexus.node.member.effects import Load
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.member.submit_queue import SubmitQueue
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.node.system.aio.futures import Waiters
from tests.node.runtime.fake_replica import TURNS, SealingReplica, running

SIZE_BYTES = 10


class HoldingReplica:
    """A fake replica that keeps its submissions until the test settles them."""

    def __init__(self):
        self.given = []
        self.held = self.transactions_answered = 0

    @property
    def load(self):
        return Load(0, self.held, self.held * SIZE_BYTES)

    def submit(self, *submissions):
        """Record the number of transactions in each submission."""
        counts = [len(one.transactions) for one in submissions]
        self.given.append(counts)
        self.held += sum(counts)

    def answer(self, count):
        """Settle the given number of transactions."""
        self.held -= count
        self.transactions_answered += count


class RecordingAdmission:
    """A fake admission control that records its inputs."""

    def __init__(self):
        self.observed = []
        self.unread = 0
        self.judged = None

    def arriving(self):
        """Return the load that the servers have not decoded yet."""
        return self.unread

    def observe(self, now_us, load, answered):
        """Record a measurement."""
        self.observed.append((now_us, load.waiting, answered))

    def refuses(self, load):
        """Record the load and admit it."""
        self.judged = load
        return False


def queue_of(*counts):
    """Return a queue with submissions of these sizes, its replica and its admission control."""
    replica, admission = HoldingReplica(), RecordingAdmission()
    queue = SubmitQueue(replica, admission)
    for count in counts:
        queue.add(Submission([bytes(SIZE_BYTES)] * count, wait=Wait.COMMITTED))
    return queue, replica, admission


@pytest.mark.parametrize(
    ("counts", "slices"),
    [
        ((1, 3), [[1, 3]]),
        ((1, 3, 2), [[1, 3], [2]]),
        ((3, 2, 1), [[3, 2], [1]]),
        ((9, 1, 8), [[9], [1, 8]]),
    ],
)
def test_a_slice_ends_with_the_submission_that_fills_it(counts, slices):
    """No submission is split or reordered, and the caller learns whether any remain."""
    queue, replica, _ = queue_of(*counts)

    stay = [queue.hand_over(4) for _ in slices]

    assert slices == replica.given
    assert [True] * (len(slices) - 1) + [False] == stay


def test_a_transaction_counts_once_from_its_arrival_until_its_answer():
    """Leaked byte counts would make an idle node appear to have a full block waiting."""
    queue, replica, admission = queue_of(2, 2, 1)

    for now_us in range(3):
        assert not queue.is_overloaded
        assert Load(0, 5, 5 * SIZE_BYTES) == admission.judged
        queue.hand_over(4)
        queue.measure(now_us)
    replica.answer(5)
    queue.measure(3)

    assert not queue.is_overloaded
    assert Load(0, 0, 0) == admission.judged


def test_undecoded_requests_count_as_waiting():
    queue, _, admission = queue_of(2)
    admission.unread = 7

    assert not queue.is_overloaded
    assert Load(0, 9, 2 * SIZE_BYTES) == admission.judged


def test_the_load_is_measured_until_all_is_answered():
    """Each outcome counts once, and a pump of an idle node measures nothing."""
    queue, replica, admission = queue_of(5)

    for now_us, answered in enumerate((0, 2, 3, 0)):
        queue.hand_over(10)
        replica.answer(answered)
        queue.measure(now_us)

    assert [(0, 5, 0), (1, 3, 2), (2, 0, 3)] == admission.observed


async def run_ready_callbacks():
    """Run all callbacks that need no timer."""
    for _ in range(TURNS):
        await asyncio.sleep(0)


@pytest.mark.asyncio
async def test_loop_pumps_again_for_remaining_submissions():
    """No other event may arrive, and the timer does not fire for them."""
    replica, holding = SealingReplica(), HoldingReplica()
    replica.submit, replica.wake_us = holding.submit, lambda: NEVER_US
    async with running(replica) as loop:
        for count in (SUBMITTED_PER_PUMP, 1):
            loop.submit(Submission([bytes(SIZE_BYTES)] * count, wait=Wait.COMMITTED))
        await run_ready_callbacks()

        assert [[SUBMITTED_PER_PUMP], [1]] == holding.given


@pytest.mark.asyncio
async def test_pump_reports_a_new_leader_once():
    replica = SealingReplica()
    async with running(replica) as loop:
        for leader, is_news in ((b"a", True), (b"a", False), (None, True)):
            news = asyncio.create_task(loop.wait_leader_change())
            await run_ready_callbacks()
            replica.raft.leader = leader
            loop._driver._pump_once()
            await run_ready_callbacks()

            assert is_news == news.done()
            news.cancel()


@pytest.mark.asyncio
async def test_waiters_wake_in_order_and_a_just_cancelled_waiter_is_skipped():
    """Its future is cancelled but its task has not resumed, and an error would stop the node."""
    waiters, woken = Waiters(), []

    async def wait(number):
        await waiters.wait()
        woken.append(number)

    tasks = [asyncio.create_task(wait(number)) for number in range(3)]
    await run_ready_callbacks()
    tasks[1].cancel()

    waiters.release()

    await asyncio.wait(tasks)
    assert [0, 2] == woken
