"""Coalescing: which single calls share a request, and that each gets its own result."""

import asyncio
import uuid
from time import monotonic
from types import SimpleNamespace

import msgspec
import pytest

from bitnexus.node.client.calls import coalescing
from bitnexus.node.client.calls.coalescing import (
    MAX_REQUESTS,
    MAX_TOGETHER,
    MAX_TOGETHER_BYTES,
    MIN_SHARE,
    Coalescer,
)
from bitnexus.node.client.errors import (
    AccessError,
    RejectedError,
    UnavailableError,
)
from bitnexus.node.client.policy.failover import Call, Nodes
from bitnexus.node.protocol.shapes import Fault, NewTransaction, Problem, Receipt

pytestmark = pytest.mark.asyncio

LONG_S = 3_600.0

REFUSED = RejectedError(Problem(type="t", title="t", status=422, detail="d"))


def receipt_of(new):
    """The receipt that belongs to a transaction."""
    assert isinstance(new.id, uuid.UUID)
    return Receipt(id=str(new.id), index=1, position=0, block_hash="00" * 32, timestamp="then")


RETRY = Problem(type="t", title="t", status=503, detail="try again")


def new_call(timeout_s):
    return Call(Nodes(["http://a"], lambda: 0), monotonic(), timeout_s, LONG_S)


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(coalescing, "MAX_WAIT_S", LONG_S)


class CoalescerHarness:
    """A coalescer, and the requests that it makes; each waits until the test releases it."""

    def __init__(self):
        self.coalescer = Coalescer(
            SimpleNamespace(shares_requests=True), self._record_one, self._try_many
        )
        self.alone = {}
        """The retry state of each call that was sent alone."""
        self.requests = []
        self.gate = asyncio.Event()
        self.instead = {}
        """Outcomes that replace the receipt in a shared request, by transaction number."""
        self.refused = lambda _: None

    def call(self, number, size_bytes=100, timeout_s=LONG_S):
        """Start a call for the transaction with this number."""
        new = NewTransaction(id=uuid.UUID(int=number), user_id="a", kind="k", payload=1)
        attempts = new_call(timeout_s)
        return asyncio.create_task(self.coalescer.call(new, size_bytes, attempts))

    async def _record_one(self, new, attempts):
        self.alone[new.id.int] = attempts
        return (await self._answer([new]))[0]

    async def _try_many(self, news, call):
        receipts = await self._answer(news)
        call.finish(call.start(monotonic()), monotonic(), states_outcome=True)
        return [self.instead.get(int(one.id.replace("-", ""), 16), one) for one in receipts]

    async def _answer(self, news):
        numbers = [new.id.int for new in news if isinstance(new.id, uuid.UUID)]
        self.requests.append(numbers)
        await self.gate.wait()
        fault = self.refused(numbers)
        if fault is not None:
            raise fault
        return [receipt_of(new) for new in news]

    async def settle(self):
        """Run the event loop until all calls are blocked."""
        for _ in range(10):
            await asyncio.sleep(0)

    async def answer(self, calls):
        """Release all requests, and return the result or exception of each call."""
        await self.settle()
        self.gate.set()
        return await asyncio.gather(*calls, return_exceptions=True)


async def test_a_single_call_is_sent_immediately():
    """Each call is sent immediately while few requests are in flight."""
    desk = CoalescerHarness()
    calls = [desk.call(number) for number in range(MAX_REQUESTS)]
    await desk.settle()
    assert [[0], [1]] == desk.requests
    desk.gate.set()
    assert [str(uuid.UUID(int=n)) for n in range(2)] == [(await call).id for call in calls]


async def test_queued_calls_share_a_request_and_get_their_own_results():
    desk = CoalescerHarness()
    calls = [desk.call(number) for number in range(MIN_SHARE)]
    receipts = await desk.answer(calls)
    assert [[0], [1], list(range(2, MIN_SHARE))] == desk.requests
    assert [str(uuid.UUID(int=n)) for n in range(MIN_SHARE)] == [one.id for one in receipts]


@pytest.mark.parametrize(("callers", "sizes"), [(64, [64, 64]), (128, [64, 64])])
async def test_steady_callers_fill_one_request_or_two_equal_requests(callers, sizes):
    desk = CoalescerHarness()

    async def pause(news):
        desk.requests.append(news)
        await desk.settle()
        return list(map(receipt_of, news))

    async def keep_calling(number):
        while len(desk.requests) < 10:
            attempts = new_call(LONG_S)
            new = NewTransaction(id=uuid.UUID(int=number), user_id="a", kind="k", payload=1)
            await desk.coalescer.call(new, 1, attempts)

    desk._answer = pause
    await asyncio.gather(*map(keep_calling, range(callers)))
    assert sizes == list(map(len, desk.requests[8:10]))


@pytest.mark.parametrize(
    ("callers", "size_bytes", "together"),
    [(3 * MAX_TOGETHER, 1, MAX_TOGETHER), (10, MAX_TOGETHER_BYTES // 3, 3), (5, 1 << 30, 1)],
)
async def test_a_request_has_its_limits(callers, size_bytes, together):
    """Excess calls go into the next request, and an oversized call is sent alone."""
    desk = CoalescerHarness()
    calls = [desk.call(number, size_bytes) for number in range(MAX_REQUESTS + callers)]
    await desk.answer(calls)
    assert together == max(map(len, desk.requests))
    asked = [number for numbers in desk.requests for number in numbers]
    assert list(range(MAX_REQUESTS + callers)) == sorted(asked)


async def test_some_of_many_may_fail():
    """Only the failed call gets an error."""
    desk = CoalescerHarness()
    away = UnavailableError("nobody there")
    desk.instead = {5: away}
    calls = [desk.call(number) for number in range(8)]
    outcomes = await desk.answer(calls)
    assert [away] == [one for one in outcomes if isinstance(one, BaseException)]
    assert outcomes[5] is away


async def test_unresolved_call_does_not_delay_its_batch():
    """The call is retried alone after the other calls have returned."""
    desk = CoalescerHarness()
    desk.instead = {5: RETRY}
    calls = [desk.call(number) for number in range(8)]
    await desk.settle()
    desk.gate.set()
    others = [call for number, call in enumerate(calls) if number != 5]
    await asyncio.gather(*others)
    assert (await calls[5]).id == str(uuid.UUID(int=5))
    assert [5] == desk.requests[-1]


async def test_a_call_with_a_short_timeout_neither_waits_nor_limits_others():
    desk = CoalescerHarness()
    calls = [desk.call(number, timeout_s=0.5 if number == 3 else LONG_S) for number in range(5)]
    await desk.settle()
    assert [[0], [1], [3]] == desk.requests
    await desk.answer(calls)
    assert [2, 4] == desk.requests[-1]


async def test_calls_keep_their_own_deadlines_after_a_shared_request_times_out():
    desk = CoalescerHarness()
    desk.refused = lambda numbers: UnavailableError("timed out") if len(numbers) > 1 else None
    await desk.answer([desk.call(number, timeout_s=100 * (number + 1)) for number in range(4)])
    assert [300, 400] == [round(desk.alone[number].deadline - monotonic(), -2) for number in (2, 3)]


async def test_a_call_does_not_inherit_the_unknown_outcome_of_another_call():
    desk = CoalescerHarness()
    desk.instead = {2: RETRY, 3: None}
    await desk.answer([desk.call(number) for number in range(4)])
    assert [True, False] == [desk.alone[number].may_be_recorded for number in (2, 3)]


async def test_stalled_requests_do_not_block_later_calls(monkeypatch):
    monkeypatch.setattr(coalescing, "MAX_WAIT_S", 0)
    desk = CoalescerHarness()
    calls = [desk.call(number) for number in range(5)]
    await desk.settle()
    assert [[0], [1], [2, 3, 4]] == desk.requests
    await desk.answer(calls)


async def test_a_node_without_the_route_gets_single_requests():
    desk = CoalescerHarness()
    missing = RejectedError(msgspec.structs.replace(REFUSED.problem, status=404))
    desk.refused = lambda numbers: missing if len(numbers) > 1 else None
    await desk.answer([desk.call(number) for number in range(4)])
    await desk.answer([desk.call(number) for number in range(4, 8)])
    assert [[0], [1], [2, 3], *([number] for number in range(2, 8))] == desk.requests


async def test_a_call_that_is_cancelled_in_the_queue_is_never_sent():
    desk = CoalescerHarness()
    calls = [desk.call(number) for number in range(5)]
    await desk.settle()
    calls[3].cancel()
    await desk.answer(calls)
    assert [[0], [1], [2, 4]] == desk.requests


async def test_cancelling_a_single_call_ends_its_request():
    desk = CoalescerHarness()
    calls = [desk.call(number) for number in range(3)]
    await desk.settle()
    calls[0].cancel()
    await desk.settle()
    assert [[0], [1], [2]] == desk.requests
    await desk.answer(calls)


async def test_refused_call_does_not_fail_its_batch():
    """If a whole batch is refused, each call is retried alone."""
    desk = CoalescerHarness()
    desk.refused = lambda numbers: REFUSED if 4 in numbers else None
    calls = [desk.call(number) for number in range(6)]
    outcomes = await desk.answer(calls)
    assert [REFUSED] == [one for one in outcomes if isinstance(one, BaseException)]
    assert outcomes[4] is REFUSED


async def test_authentication_failure_fails_the_whole_batch():
    """Hundreds of separate retries would only get the same error."""
    desk = CoalescerHarness()
    desk.refused = lambda _: AccessError(msgspec.structs.replace(REFUSED.problem, status=401))
    outcomes = await desk.answer([desk.call(number) for number in range(10)])
    assert {AccessError} == {type(one) for one in outcomes}
    assert [[0], [1], list(range(2, 10))] == desk.requests


async def test_forbidden_user_does_not_fail_its_batch():
    """The other calls may be for users within the token's scope."""
    desk = CoalescerHarness()
    fault = Fault(path="$.transactions[2].user_id", detail="shop is held to other users")
    held = AccessError(msgspec.structs.replace(REFUSED.problem, status=403, errors=[fault]))
    desk.refused = lambda numbers: held if 4 in numbers else None
    outcomes = await desk.answer(list(map(desk.call, range(6))))
    assert [4] == [number for number, one in enumerate(outcomes) if one is held]
    assert 5 == sum(isinstance(one, Receipt) for one in outcomes)


async def test_error_reaches_every_call_of_the_batch():
    """Later calls still succeed."""
    desk = CoalescerHarness()
    fault = ZeroDivisionError("a bug of ours")
    desk.refused = lambda numbers: fault if len(numbers) > 1 else None
    calls = [desk.call(number) for number in range(5)]
    outcomes = await desk.answer(calls)
    assert [fault] * 3 == outcomes[2:]
    assert (await desk.call(9)).id == str(uuid.UUID(int=9))


async def test_a_caller_that_has_gone_is_not_answered():
    """The other calls of its batch get their results."""
    desk = CoalescerHarness()
    calls = [desk.call(number) for number in range(5)]
    await desk.settle()
    calls[3].cancel()
    desk.gate.set()
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(outcomes[3], asyncio.CancelledError)
    assert [str(uuid.UUID(int=4))] == [one.id for one in outcomes[4:] if isinstance(one, Receipt)]


async def test_unresolved_calls_are_batched_again():
    """Resolved calls return before the remaining calls are sent again together."""
    desk = CoalescerHarness()

    def leave_two_open(numbers):
        desk.instead = {3: RETRY, 4: RETRY} if numbers == [2, 3, 4, 5] else {}
        if desk.instead:
            desk.gate.clear()

    desk.refused = leave_two_open
    calls = [desk.call(number) for number in range(6)]
    await desk.settle()
    desk.gate.set()
    await asyncio.gather(calls[2], calls[5])
    await desk.settle()
    assert [[0], [1], [2, 3, 4, 5], [3, 4]] == desk.requests
    assert not calls[3].done()
    desk.gate.set()
    assert [str(uuid.UUID(int=n)) for n in (3, 4)] == [(await call).id for call in calls[3:5]]


@pytest.mark.parametrize(("refusal", "then"), [(None, [[2, 4]]), (REFUSED, [[2], [4]])])
async def test_nothing_more_is_sent_for_a_caller_that_has_gone(refusal, then):
    """A cancelled call is retried neither in a batch nor alone."""
    desk = CoalescerHarness()

    def lose_one(numbers):
        if numbers != [2, 3, 4]:
            desk.instead = {}
            return None
        calls[3].cancel()
        desk.instead = dict.fromkeys(numbers, RETRY)
        return refusal

    desk.refused = lose_one
    calls = [desk.call(number) for number in range(5)]
    outcomes = await desk.answer(calls)
    assert [[0], [1], [2, 3, 4], *then] == desk.requests
    assert isinstance(outcomes[3], asyncio.CancelledError)
    assert 4 == sum(isinstance(one, Receipt) for one in outcomes)
