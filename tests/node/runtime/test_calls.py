"""Submits under way: how each of them ends, and that nothing of it stays behind."""

import asyncio
import uuid

import pytest

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.member.build_outcome import queue_full
from bitnexus.node.member.pending_submissions import PendingSubmissions, Waiter
from bitnexus.node.outcomes import Accepted, Receipt, Refusal, RefusalReason, Wait
from bitnexus.node.runtime.calls import SubmissionTracker

pytestmark = pytest.mark.asyncio

LONG_S = 3_600.0


def transaction(number):
    """The bytes of a transaction of its own."""
    return encode_transaction(
        transaction_id=uuid.UUID(int=number).bytes, user_id="alice", kind="deposit", payload=number
    )


class Desk:
    """Calls beside what a replica keeps of them."""

    def __init__(self):
        self.waiting = PendingSubmissions()
        self.calls = SubmissionTracker(offer=self._offer, expire=self._expire)
        self.answers = []
        self.offered = []
        self.expired = 0
        self.answered = asyncio.Event()

    def begin(self, *numbers, wait=Wait.COMMITTED, timeout_s=LONG_S):
        """A call for those transactions."""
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
    """What became of each: the reason of a refusal, or the kind of the answer."""
    return [one.reason if isinstance(one, Refusal) else type(one) for one in outcomes]


async def test_a_call_past_its_time_is_unknown_and_offered_no_more():
    """The deadline settles what is open, and nothing is left to offer."""
    desk = Desk()
    desk.begin(1, 2, timeout_s=0)
    await desk.answered.wait()
    assert [[RefusalReason.UNKNOWN] * 2] == [reasons(one) for one in desk.answers]
    assert len(desk.waiting) == 0


async def test_calls_of_one_moment_end_together():
    """They share a timer; what was answered before is not ended by it, nor what ends later."""
    desk = Desk()
    answered = desk.begin(1, timeout_s=0)
    desk.begin(2, timeout_s=0)
    desk.begin(3, timeout_s=0)
    desk.begin(4)
    answered.settle(0, Receipt(answered.ids[0], 1, 0, bytes(32), 0))
    desk.waiting.expire(answered)
    desk.answered.clear()
    await desk.answered.wait()
    assert [[Receipt], [RefusalReason.UNKNOWN], [RefusalReason.UNKNOWN]] == [
        reasons(one) for one in desk.answers
    ]
    assert desk.expired == len(["the second", "the third"])
    assert [transaction(4)] == [desk.waiting.raw_of(wanted) for wanted in desk.waiting]


async def test_a_caller_that_fails_keeps_none_from_its_end():
    """The others of that moment hear of theirs; whoever called the timer hears of the fault."""
    desk = Desk()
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


async def test_a_caller_that_is_gone_is_offered_no_more():
    """Only one that waits for the commit: what was accepted is held on its behalf."""
    desk = Desk()
    gone, accepted = desk.begin(1), desk.begin(2, wait=Wait.ACCEPTED)
    desk.calls.abandon(gone)
    desk.calls.abandon(accepted)
    assert [[Accepted], [RefusalReason.UNKNOWN]] == [reasons(one) for one in desk.answers]
    assert [transaction(2)] == [desk.waiting.raw_of(wanted) for wanted in desk.waiting]


async def test_the_end_of_all_calls_ends_each_that_is_open_once():
    """A call that has its answer is not open, unless it is held beyond it."""
    desk = Desk()
    answered = desk.begin(1)
    accepted = desk.begin(2, wait=Wait.ACCEPTED)
    desk.begin(3)
    receipt = Receipt(answered.ids[0], 1, 0, bytes(32), 0)
    answered.settle(0, receipt)
    desk.waiting.expire(answered)
    desk.calls.end_all()
    assert [[Accepted], [Receipt], [RefusalReason.UNKNOWN]] == [
        reasons(one) for one in desk.answers
    ]
    assert accepted.is_held is False
    desk.calls.end_all()
    assert desk.expired == len([accepted, "the third"])


async def test_deadline_holds_while_an_old_retry_is_read():
    """Though nothing of the call is held any more: the last outcome may never come."""
    waiting, answers = PendingSubmissions(), []

    def offer(call):
        """The first is new; the second is recorded, in a block that is being read."""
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
