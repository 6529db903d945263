"""Submits in flight: how each call ends, and that it leaves no state behind."""

import asyncio

import pytest

from bitnexus.consensus.block import InvalidTransactionError
from bitnexus.node.member.build_outcome import queue_full
from bitnexus.node.member.pending_submissions import PendingSubmissions, Waiter
from bitnexus.node.protocol.outcomes import Accepted, NodeReceipt, Refusal, RefusalReason, Wait
from bitnexus.node.runtime.writes.calls import SubmissionTracker
from tests.node.replica_network import transaction

pytestmark = pytest.mark.asyncio

LONG_S = 3_600.0


class CallStage:
    """The calls in flight, together with a replica's pending submissions."""

    def __init__(self):
        self.waiting = PendingSubmissions()
        self.calls = SubmissionTracker(offer=self._offer, expire=self._expire)
        self.answers = []
        self.offered = []
        self.expired = 0
        self.answered = asyncio.Event()

    def begin(self, *numbers, wait=Wait.COMMITTED, timeout_s=LONG_S):
        """Start a call for these transactions."""
        return self.calls.begin(
            [transaction(number) for number in numbers],
            wait=wait,
            timeout_s=timeout_s,
            on_done=self._answer,
        )

    def _answer(self, outcomes):
        self.answers.append(outcomes)
        self.answered.set()

    def _offer(self, call):
        self.offered.append(call)
        for slot, wanted in enumerate(call.ids):
            self.waiting.add(wanted, Waiter(call.transactions[slot], call, slot))

    def _expire(self, call, slot):
        self.expired += 1
        self.waiting.expire(call, slot)


def reasons(outcomes):
    """Return each outcome's refusal reason or type."""
    return [one.reason if isinstance(one, Refusal) else type(one) for one in outcomes]


@pytest.mark.parametrize("author", ["a b", "a" * 64, "ann\n", "é"])
async def test_an_invalid_author_is_rejected_before_anything_is_offered(author):
    desk = CallStage()
    with pytest.raises(InvalidTransactionError, match=r"author: .* must have 1 to 63"):
        desk.calls.begin([transaction(1)], wait=Wait.COMMITTED, timeout_s=LONG_S, author=author)
    assert [] == desk.offered


async def test_expired_call_is_unknown_and_no_longer_offered():
    desk = CallStage()
    desk.begin(1, 2, timeout_s=0)
    await desk.answered.wait()
    assert [[RefusalReason.UNKNOWN] * 2] == [reasons(one) for one in desk.answers]
    assert len(desk.waiting) == 0


async def test_calls_with_the_same_deadline_share_a_timer():
    """The timer ends neither completed calls nor calls with a later deadline."""
    desk = CallStage()
    answered = desk.begin(1, timeout_s=0)
    desk.begin(2, timeout_s=0)
    desk.begin(3, timeout_s=0)
    desk.begin(4)
    answered.settle(0, NodeReceipt(answered.ids[0], 1, 0, bytes(32), 0))
    desk.waiting.expire(answered)
    desk.answered.clear()
    await desk.answered.wait()
    assert [[NodeReceipt], [RefusalReason.UNKNOWN], [RefusalReason.UNKNOWN]] == [
        reasons(one) for one in desk.answers
    ]
    assert desk.expired == len(["the second", "the third"])
    assert [transaction(4)] == [desk.waiting.raw_of(wanted) for wanted in desk.waiting]


async def test_failing_callback_does_not_keep_other_calls_from_expiring():
    """The exception propagates to the timer's caller."""
    desk = CallStage()
    faults = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: faults.append(context.get("exception")))

    def fail(_outcomes):
        raise ZeroDivisionError

    raws = [transaction(9)]
    desk.begin(1, timeout_s=0)
    desk.calls.begin(raws, wait=Wait.COMMITTED, timeout_s=0, on_done=fail)
    desk.begin(2, timeout_s=0)
    while len(desk.answers) < 2:  # the deadlines can fall into different timer ticks
        desk.answered.clear()
        await asyncio.wait_for(desk.answered.wait(), 5)
    loop.set_exception_handler(None)
    assert [ZeroDivisionError] == [type(fault) for fault in faults]
    assert [[RefusalReason.UNKNOWN]] * 2 == [reasons(one) for one in desk.answers]


async def test_abandoned_call_is_no_longer_offered():
    """This applies only to a call that waits for the commit, because accepted calls are kept."""
    desk = CallStage()
    gone, accepted = desk.begin(1), desk.begin(2, wait=Wait.ACCEPTED)
    desk.calls.abandon(gone)
    desk.calls.abandon(accepted)
    assert [[Accepted], [RefusalReason.UNKNOWN]] == [reasons(one) for one in desk.answers]
    assert [transaction(2)] == [desk.waiting.raw_of(wanted) for wanted in desk.waiting]


async def test_ending_all_calls_ends_each_open_call_once():
    """A completed call is not open, unless it is kept after its response."""
    desk = CallStage()
    answered = desk.begin(1)
    accepted = desk.begin(2, wait=Wait.ACCEPTED)
    desk.begin(3)
    receipt = NodeReceipt(answered.ids[0], 1, 0, bytes(32), 0)
    answered.settle(0, receipt)
    desk.waiting.expire(answered)
    desk.calls.end_all()
    assert [[Accepted], [NodeReceipt], [RefusalReason.UNKNOWN]] == [
        reasons(one) for one in desk.answers
    ]
    assert accepted.is_held is False
    desk.calls.end_all()
    assert desk.expired == len([accepted, "the third"])


async def test_deadline_holds_while_an_old_retry_is_read():
    """The call has no pending submission any more, but its last outcome may never arrive."""
    waiting, answers = PendingSubmissions(), []

    def offer(call):
        """Treat the first transaction as new, and the second as recorded in a block being read."""
        waiting.add(call.ids[0], Waiter(call.transactions[0], call, 0))
        waiting.note_forward(call.ids[0], 7)

    calls = SubmissionTracker(offer=offer, expire=waiting.expire)
    answered = asyncio.Event()

    def answer(outcomes):
        answers.append(outcomes)
        answered.set()

    raws = [transaction(1), transaction(2)]
    call = calls.begin(raws, wait=Wait.COMMITTED, timeout_s=0, on_done=answer)
    waiting.refuse(call.ids[0], 7, queue_full)
    await asyncio.wait_for(answered.wait(), 1)
    assert [[RefusalReason.QUEUE_FULL, RefusalReason.UNKNOWN]] == [reasons(one) for one in answers]
