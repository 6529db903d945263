"""Coalesces concurrent single calls into batch requests.

An HTTP request costs far more than a transaction. While `MAX_REQUESTS` requests are in flight,
further calls wait and are then sent as one batch. A single caller never waits. Each transaction
keeps its own id and outcome.
"""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, Final, NamedTuple
from uuid import UUID

from bitnexus.node.client.errors import (
    AccessError,
    LedgerClientError,
    RejectedError,
    UnavailableError,
    UnknownOutcomeError,
)
from bitnexus.node.client.lazy_imports import asyncio

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from bitnexus.node.api.shapes import NewTransaction, Receipt
    from bitnexus.node.client.retrying import Attempts

    Outcome = Receipt | LedgerClientError

MAX_REQUESTS: Final = 2
"""The in-flight limit. With two, one request runs while the other's results are delivered."""
MAX_TOGETHER: Final = 500
MAX_TOGETHER_BYTES: Final = 1 << 20
"""The maximum size of a coalesced batch, which is well below a node's request size limit."""


class _Call(NamedTuple):
    new: NewTransaction
    size_bytes: int
    answer: asyncio.Future[Receipt]

    def settle(self, outcome: Receipt | BaseException) -> None:
        """Deliver the outcome, unless the caller has stopped waiting."""
        if self.answer.done():
            return
        if isinstance(outcome, BaseException):
            self.answer.set_exception(outcome)
        else:
            self.answer.set_result(outcome)


class Coalescer:
    """Batches the concurrent calls of one client. Use it on a single event loop."""

    def __init__(
        self,
        begin: Callable[[], Attempts],
        record_one: Callable[[NewTransaction, Attempts], Awaitable[Receipt]],
        try_many: Callable[[list[NewTransaction], Attempts], Awaitable[Sequence[Outcome | None]]],
    ) -> None:
        """`begin` creates the retry state of one request.

        `try_many` sends one batch and returns an outcome per transaction, or None where a retry is
        needed. It raises RejectedError if the whole batch is rejected.
        """
        self._begin = begin
        self._record_one = record_one
        self._try_many = try_many
        self._waiting: list[_Call] = []
        self._requests: dict[asyncio.Task[None], list[_Call]] = {}

    async def record(self, new: NewTransaction, size_bytes: int, *, timeout_s: float) -> Receipt:
        """Record one transaction of about `size_bytes` bytes, and return its receipt.

        On timeout, raises UnavailableError if it was never sent, and otherwise UnknownOutcomeError.
        """
        answer: asyncio.Future[Receipt] = asyncio.get_running_loop().create_future()
        call = _Call(new, size_bytes, answer)
        self._waiting.append(call)
        self._send()
        try:
            async with asyncio.timeout(timeout_s):
                return await answer
        except TimeoutError:
            raise self._given_up(call, f"no response within {timeout_s:g} s") from None

    def close(self) -> None:
        """Cancel all requests and fail the waiting calls."""
        calls = [*self._waiting, *(call for calls in self._requests.values() for call in calls)]
        for call in calls:
            call.settle(self._given_up(call, "the client is closed"))
        self._waiting.clear()
        for request in self._requests:
            request.cancel()

    def _given_up(self, call: _Call, why: str) -> LedgerClientError:
        """Return the error for a call that ends without an outcome."""
        if call in self._waiting:
            return UnavailableError(f"{why}, and nothing was sent")
        assert isinstance(call.new.id, UUID), "a transaction must have an id before it is sent"
        return UnknownOutcomeError(call.new.id, why)

    def _send(self) -> None:
        self._waiting = _open_of(self._waiting)
        while self._waiting and len(self._requests) < MAX_REQUESTS:
            calls = self._take()
            request = asyncio.ensure_future(self._carry(calls))
            self._requests[request] = calls
            request.add_done_callback(self._end)

    def _take(self) -> list[_Call]:
        """Dequeue the oldest calls that fit into one batch."""
        size_bytes = count = 0
        for call in self._waiting[:MAX_TOGETHER]:
            size_bytes += call.size_bytes
            if count and size_bytes > MAX_TOGETHER_BYTES:
                break
            count += 1
        calls = self._waiting[:count]
        del self._waiting[:count]
        return calls

    async def _carry(self, calls: list[_Call]) -> None:
        """Send the calls as a batch. Retry calls without an outcome, and skip cancelled calls."""
        attempts = self._begin()
        try:
            while len(calls := _open_of(calls)) > 1:
                outcomes = await self._try_many([call.new for call in calls], attempts)
                for call, outcome in zip(calls, outcomes, strict=True):
                    if outcome is not None:
                        call.settle(outcome)
        except RejectedError as error:
            # One invalid transaction must not fail the others, so they are retried separately
            # below. A rejected token fails all calls, unless only a user is out of its scope.
            is_token = isinstance(error, AccessError) and not error.problem.errors
            if is_token and not attempts.may_be_recorded:
                for call in calls:
                    call.settle(error)
        for call in calls:
            if call.answer.done():
                continue
            try:
                # Each call gets its own copy of the batch's retry state.
                call.settle(await self._record_one(call.new, copy(attempts)))
            except LedgerClientError as error:
                call.settle(error)

    def _end(self, request: asyncio.Task[None]) -> None:
        """Pass an unexpected exception to all calls of a request, and start the next request."""
        calls = self._requests.pop(request)
        fault = None if request.cancelled() else request.exception()
        if fault is not None:
            for call in calls:
                call.settle(fault)
        self._send()


def _open_of(calls: Sequence[_Call]) -> list[_Call]:
    return [call for call in calls if not call.answer.done()]
