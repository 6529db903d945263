"""Coalesces concurrent single calls into shared requests.

An HTTP request costs far more than a transaction. While earlier requests are in flight, further
calls wait and are then sent together. A single caller never waits. A call never joins a request
that was already sent, so a read is never older than its call.

A shared request delivers only the outcomes that a call would also get alone. In every other case
the call continues alone in its caller's task, with its own deadline and the attempts so far.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from time import monotonic
from typing import Any, Final
lazy import asyncio

import msgspec

from bitnexus.node.client.errors import ProtocolError, RejectedError, UnavailableError
from bitnexus.node.client.policy.failover import Call, Failure
from bitnexus.node.client.policy.outcomes import DECIDED, outcome_of, worst_of
from bitnexus.node.client.transport.http_transport import Transport
from bitnexus.node.protocol.shapes import Problem

MAX_REQUESTS: Final = 2
"""The in-flight limit. With two, one request runs while the other's results are delivered."""
MIN_SHARE: Final = 64
"""The calls that a request needs to overlap a shared request. Fewer are not worth another block."""
MAX_TOGETHER: Final = 500
MAX_TOGETHER_BYTES: Final = 1 << 20
"""The maximum size of a shared request, which is well below a node's request size limit."""
MAX_WAIT_S: Final = 0.25
"""After this wait, calls are sent even if earlier requests are still in flight."""
MIN_TIMEOUT_S: Final = 1.0
"""A call with less time is sent alone, because a shared request ends at its earliest deadline."""

_UNAUTHENTICATED: Final = 401


class _Entry[Item](msgspec.Struct):
    item: Item
    size_bytes: int
    call: Call
    outcome: Any
    """A future of the result, or of the `Call` if the item continues alone.

    The type is not spelled, because that would make a blocking client import asyncio.
    """

    def settle(self, outcome: object) -> None:
        """Deliver the outcome, unless the caller was cancelled."""
        if self.outcome.done():
            return
        if isinstance(outcome, BaseException):
            self.outcome.set_exception(outcome)
        else:
            self.outcome.set_result(outcome)

    def continue_alone(self, shared: Call) -> None:
        self.call.attempts = list(map(copy, shared.attempts))
        self.settle(self.call)


class Coalescer[Item, Result]:
    """Coalesces one kind of call of one client."""

    def __init__(
        self,
        transport: Transport,
        send_one: Callable[[Item, Call], Awaitable[Result]],
        send_many: Callable[[list[Item], Call], Awaitable[Sequence[object]]],
        *,
        max_bytes: int = MAX_TOGETHER_BYTES,
    ) -> None:
        """`send_one` makes a whole call, and `send_many` makes one exchange.

        `send_many` returns for each item its result, error or problem, or None to send it alone.
        """
        self._transport = transport
        self._send_one = send_one
        self._send_many = send_many
        self._max_bytes = max_bytes
        self._waiting: list[_Entry[Item]] = []
        self._callers = 0
        self._in_flight: set[object] = set()
        """The task of each shared request, and the outcome of each call that was sent alone."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None

    def call(self, item: Item, size_bytes: int, call: Call) -> Awaitable[Result]:
        """Return the result of one item, which adds about `size_bytes` to a shared request."""
        if not self._transport.shares_requests or call.timeout_s < MIN_TIMEOUT_S:
            return self._send_one(item, call)
        return self._enqueue(item, size_bytes, call)

    async def _enqueue(self, item: Item, size_bytes: int, call: Call) -> Result:
        future = asyncio.get_running_loop().create_future()
        self._waiting.append(_Entry(item, size_bytes, call, future))
        self._callers += 1
        self._send()
        try:
            outcome: Result = await future
            return await self._send_one(item, call) if outcome is call else outcome
        finally:
            self._callers -= 1
            self._release(future)

    def _send(self) -> None:
        while self._waiting and self._may_send():
            self._start(self._take())
        if self._waiting:
            self._timer = self._timer or asyncio.get_running_loop().call_later(
                MAX_WAIT_S, self._send_overdue
            )
        elif self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _may_send(self) -> bool:
        if len(self._in_flight) >= MAX_REQUESTS:
            return False
        is_large = min(len(self._waiting), self._callers // MAX_REQUESTS) >= MIN_SHARE
        return is_large or self._in_flight.isdisjoint(self._tasks)

    def _send_overdue(self) -> None:
        """Send all waiting calls, and stop counting the slow requests that have delayed them."""
        self._timer = None
        self._in_flight.clear()
        while self._waiting:
            self._start(self._take())

    def _take(self) -> list[_Entry[Item]]:
        """Dequeue the oldest calls that fit into one request, and leave the others their share."""
        share = math.ceil(self._callers / MAX_REQUESTS)
        most = min(share, MAX_TOGETHER) if share >= MIN_SHARE else MAX_TOGETHER
        size_bytes = count = 0
        for call in self._waiting[:most]:
            size_bytes += call.size_bytes
            if count and size_bytes > self._max_bytes:
                break
            count += 1
        calls = self._waiting[:count]
        del self._waiting[:count]
        return _open_of(calls)

    def _start(self, calls: list[_Entry[Item]]) -> None:
        if len(calls) == 1:
            self._in_flight.add(calls[0].outcome)
            calls[0].settle(calls[0].call)
        elif calls:
            task = asyncio.ensure_future(self._share(calls))
            self._in_flight.add(task)
            self._tasks.add(task)
            task.add_done_callback(lambda _: self._end(task, calls))

    async def _share(self, calls: list[_Entry[Item]]) -> None:
        """Send calls together while several need an attempt. A retry omits cancelled calls."""
        shared = copy(min((entry.call for entry in calls), key=lambda call: call.deadline))
        shared.attempts, shared.is_shared = [], True
        shared.traces = [trace for entry in calls for trace in entry.call.traces]
        shared.is_wanted = lambda: len(_open_of(calls)) == len(calls)
        while len(calls := _open_of(calls)) > 1:
            try:
                _deliver(calls, await self._send_many([e.item for e in calls], shared), shared)
                continue
            except UnavailableError:
                if not shared.is_wanted():
                    continue
            except ProtocolError as error:
                shared.retry(Failure(str(error), may_be_recorded=True), monotonic())
            except RejectedError as error:
                if error.problem.status == _UNAUTHENTICATED and not shared.may_be_recorded:
                    for entry in calls:
                        entry.settle(error)
            break
        for entry in _open_of(calls):
            entry.continue_alone(shared)

    def _end(self, task: asyncio.Task[None], calls: list[_Entry[Item]]) -> None:
        """Pass a cancellation or an unexpected exception to all calls of a shared request."""
        self._tasks.remove(task)
        if task.cancelled():
            for call in calls:
                call.outcome.cancel()
        elif (fault := task.exception()) is not None:
            for call in calls:
                call.settle(fault)
        self._release(task)

    def _release(self, request: object) -> None:
        if request in self._in_flight:
            self._in_flight.remove(request)
            if self._waiting:  # deferred, so that the next call of the same caller can join
                asyncio.get_running_loop().call_soon(self._send)


def _deliver[Item](calls: list[_Entry[Item]], outcomes: Sequence[object], shared: Call) -> None:
    failures = []
    for entry, received in zip(calls, outcomes, strict=True):
        outcome = outcome_of(received) if isinstance(received, Problem) else received
        if isinstance(outcome, Failure):
            failures.append(outcome)
        elif outcome is None or (
            isinstance(outcome, RejectedError) and not isinstance(outcome, DECIDED)
        ):
            entry.continue_alone(shared)  # the text of a rejection refers to the shared request
        else:
            entry.settle(outcome)
    if failures:
        shared.retry(worst_of(failures), monotonic())


def _open_of[Item](calls: list[_Entry[Item]]) -> list[_Entry[Item]]:
    return [call for call in calls if not call.outcome.done()]
