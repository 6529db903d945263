"""The asyncio protocol of one client port connection.

Responses always return on the connection of their request. A routing id claimed by the client is
ignored. Input is decrypted and processed in time slices that the port schedules (`work`), so one
client's batches cannot block the event loop or other clients. Single-transaction submits in one
slice become one call to the node. Responses from one event-loop iteration are sent in one frame.

Reading pauses while a client has too many requests in flight. A protocol error drops the client.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import replace

from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.api.messages.problems import (
    ProblemError,
    ProblemKind,
    error_problem,
    fault_error,
    full_problem,
    make_problem,
)
from bitnexus.node.api.read_deadline import run_read
from bitnexus.node.api.zmq_port.limits import DropReason
from bitnexus.node.api.zmq_port.validation import (
    BatchValidator,
    DeferredRequest,
    deferred_name_error,
    find_refusal,
    look_up,
    pass_fast_check,
    transaction_problem,
)
from bitnexus.node.api.zmq_port.zmtp import Session, ZmtpError, ZmtpViolation
from bitnexus.node.protocol.outcomes import LedgerError
from bitnexus.node.protocol.port_messages import (
    MAX_MESSAGE_BYTES,
    VERSION,
    Submit,
    decode_numbers,
    decode_requests,
    encode_answers,
    outcome_fields,
    problem_fields,
)
from bitnexus.node.system.limits.buffer_limits import is_too_slow

if TYPE_CHECKING:
    from collections.abc import Sequence
    from enum import StrEnum

    from bitnexus.node.api.zmq_port.server import ClientPort
    from bitnexus.node.member.pending_submissions import Submission
    from bitnexus.node.protocol.outcomes import Outcome, Wait
    from bitnexus.node.protocol.port_messages import Fields, LookUp

_NO_DEALER: Final = make_problem(
    ProblemKind.INVALID_REQUEST, "the client port requires a ZeroMQ DEALER socket"
)
_ADVICE: Final = encode_answers([(0, (problem_fields(_NO_DEALER),))])
"""The error message sent to a socket that is not a DEALER."""
SLICE_TRANSACTIONS: Final = 256
MAX_EARLY_BYTES: Final = 4 << 10
"""The limit on input buffered before authentication. A complete handshake fits within it."""
TAKE_BYTES: Final = 16 << 10
"""The bytes to decrypt per time slice (up to about 400 frames). A large frame is not split."""
SLICE_BYTES: Final = 256 << 10
"""The number of transaction bytes to validate per time slice (about a millisecond)."""


class PortConnection(asyncio.Protocol):
    """One client port connection. `ClientPort` schedules its work and its timeout checks."""

    def __init__(self, port: ClientPort) -> None:
        self._port = port
        self._limits = port.limits
        self._session = Session(
            port.keys,
            allows=port.allows,
            entropy=os.urandom,
            max_message_bytes=MAX_MESSAGE_BYTES,
            advice=_ADVICE,
        )
        self._is_over = False
        self._received_at = self._begun_at = self._pinged_at = port.now
        self._frames_seen = self._expected = 0
        self.unread_since: float | None = None
        """The time at which the client stopped reading, or None while it is reading."""
        self._is_paused = self._is_stopping = False
        self._paused_at = port.now
        self._has_reservation = self._is_waiting_for_memory = False
        self._arrived = bytearray()
        self._inbox: deque[bytes] = deque()
        self._inbox_bytes = self._open_bytes = 0
        self._requests: deque[Submit | LookUp] = deque()
        self._validator: BatchValidator | None = None
        self._look_ups: deque[tuple[LookUp | DeferredRequest, float]] = deque()
        """The waiting look-ups, each with its time of arrival."""
        self._look_up_task: asyncio.Task[None] | None = None
        self._calls: dict[int, Submission] = {}
        self._last_call = 0
        self._in_flight = self._transactions_in_flight = 0
        self._responses: list[tuple[int, Sequence[Fields]]] = []

    # asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the ZMTP greeting, or abort if the port does not admit the connection."""
        # uvloop's transport has the methods of asyncio.Transport but is not a subclass.
        self._transport = cast("asyncio.Transport", transport)
        with self._port.guard(self):
            peer = transport.get_extra_info("peername")
            if not peer or not self._port.admit(self, peer[0]):
                self._is_over = True
                self._transport.abort()
                return
            self._write(self._session.take_output())

    def data_received(self, data: bytes) -> None:
        """Buffer the input. It is processed later, in a scheduled time slice."""
        with self._port.guard(self):
            self._receive(data)

    def pause_writing(self) -> None:
        """Stop processing requests until the client reads its responses."""
        self.unread_since = self._port.now
        with self._port.guard(self):
            self._regulate()

    def resume_writing(self) -> None:
        """Resume processing, because the client is reading again."""
        self.unread_since = None
        with self._port.guard(self):
            self._regulate()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's
        """Release the connection's resources and abandon its requests in flight."""
        with self._port.guard(self):
            self._is_over = True
            self._port.forget(self)
            if self._look_up_task is not None:
                self._look_up_task.cancel()
            calls, self._calls = list(self._calls.values()), {}
            for call in calls:
                self._port.node.abandon(call)

    # Called by the port

    @property
    def unsent_bytes(self) -> int:
        """The response bytes buffered for a stalled client, or 0 if the client is reading."""
        return 0 if self.unread_since is None else self._transport.get_write_buffer_size()

    @property
    def is_unauthenticated(self) -> bool:
        """True if the client has not completed the handshake."""
        return not self._session.is_open

    @property
    def is_busy(self) -> bool:
        """True if requests are in flight or responses are waiting to be sent."""
        return bool(self._calls or self._responses or self._look_ups or self._look_up_task)

    def work(self) -> bool:
        """Process one slice of input. Return whether more can be processed right away."""
        if self._may_take():
            self._take(self._next_arrived())
        is_full = (
            self._port.node.is_full
        )  # One check per slice is enough, because a slice has only a few requests.
        singles: dict[tuple[Wait, int], list[tuple[int, bytes]]] = {}
        left = SLICE_TRANSACTIONS
        left_bytes = SLICE_BYTES
        while left > 0 and left_bytes > 0 and self._may_work():
            if not self._requests and not self._open_next():
                break
            request = self._requests[0]
            if not isinstance(request, Submit):
                self._requests.popleft()
                self._queue_look_up(request)
                left -= 1
            elif self._validator is None and is_full:
                # Skip validation, because it would delay the queued transactions.
                self._requests.popleft()
                self._respond(request.number, (problem_fields(full_problem()),))
                left -= 1
            elif len(request.transactions) == 1:
                self._requests.popleft()
                key = (request.wait, request.timeout_ms)
                singles.setdefault(key, []).append((request.number, request.transactions[0]))
                self._transactions_in_flight += 1
                left -= 1
                left_bytes -= len(request.transactions[0])
            else:
                seen, seen_bytes = self._validate(request, left, left_bytes)
                left -= seen
                left_bytes -= seen_bytes
        for (wait, timeout_ms), group in singles.items():
            self._begin(wait, timeout_ms, group)
        if not self._requests:
            self._open_bytes = 0
        if self._has_reservation:
            self._reserve()
        self._regulate()
        return self._has_work()

    def flush(self) -> None:
        """Send all ready responses in one frame."""
        answers, self._responses = self._responses, []
        if self._is_over or not answers:
            return
        self._session.queue(encode_answers(answers))
        self._write(self._session.take_output())
        self._in_flight -= len(answers)
        if self._is_paused or self._requests or self._inbox:
            self._regulate()

    def check_timeouts(self, now: float) -> None:
        """Drop the connection if a timeout has expired, and ping a silent client."""
        limits = self._limits
        if self._is_over:
            # Abort once the client has had time to read the error message.
            if now - self._begun_at > limits.handshake_s:
                self._transport.abort()
        elif self.unread_since is not None and now - self.unread_since > limits.unread_s:
            self.drop(DropReason.UNREAD)
        elif not self._session.is_open:
            if now - self._received_at > limits.handshake_s:
                self.drop(DropReason.HANDSHAKE_TIME)
        elif not self._is_paused:
            self._check_silence(now)

    def drop(self, reason: StrEnum) -> None:
        """Abort the connection and count the reason, unless it is already closing."""
        if not self._is_over:
            self._is_over = True
            self._port.dropped[reason] += 1
        # A graceful close would wait until the client has read its responses.
        self._transport.abort()

    def stop(self) -> None:
        """Stop processing new requests. Pending responses are still sent."""
        self._is_stopping = True
        self._regulate()

    def abandon_calls(self) -> None:
        """Abandon the submits in flight, and report their outcome as unknown."""
        for call in list(self._calls.values()):
            self._port.node.abandon(call)
        self.flush()

    def close(self) -> None:
        """Close the connection after the buffered output is sent."""
        self._is_over = True
        self._begun_at = self._port.now
        self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._is_over = True
        self._transport.abort()

    def _leave_open(self) -> None:
        """Ignore further input, and give the client `handshake_s` to close the connection.

        With ZMQ_IMMEDIATE, libzmq discards unread messages when a connection closes.
        """
        self._is_over = True
        self._begun_at = self._port.now

    # Input

    def _receive(self, data: bytes) -> None:
        if self._is_over:
            return
        # Decryption is scheduled too, because a public-key operation takes 0.1 ms and one read can
        # contain thousands of frames.
        self._arrived += data
        if not self._session.is_open and len(self._arrived) > MAX_EARLY_BYTES:
            self.drop(ZmtpViolation.TOO_LARGE)
            return
        self._port.wake(self)
        if len(self._arrived) > TAKE_BYTES:
            self._regulate()

    def _may_take(self) -> bool:
        """Return whether input can be decrypted now, because all earlier input is processed."""
        is_next = not (self._inbox or self._requests or self._is_waiting_for_memory)
        return bool(self._arrived) and is_next and self._may_work()

    def _next_arrived(self) -> bytes:
        session = self._session
        size = max(TAKE_BYTES, session.expected_bytes - session.buffered_bytes)
        data = bytes(self._arrived[:size])
        del self._arrived[:size]
        return data

    def _take(self, data: bytes) -> None:
        session = self._session
        try:
            messages = session.receive(data)
        except ZmtpError as error:
            # Send any error message before closing.
            self._write(session.take_output())
            self._port.dropped[error.fault] += 1
            if error.is_advised:
                self._leave_open()
            else:
                self.close()
            return
        self._write(session.take_output())
        now = self._port.now
        if session.is_open:
            self._received_at = now
        if session.frames_taken != self._frames_seen or session.expected_bytes != self._expected:
            self._frames_seen, self._expected = session.frames_taken, session.expected_bytes
            self._begun_at = now
        if messages:
            self._inbox.extend(messages)
            self._inbox_bytes += sum(map(len, messages))
        if len(data) > self._limits.large_bytes or session.expected_bytes or self._has_reservation:
            self._reserve()

    def _reserve(self) -> None:
        """Reserve memory for large messages. If none is available, pause reading until it is."""
        kept = self._inbox_bytes + self._open_bytes + self._session.buffered_bytes
        needed = self._inbox_bytes + self._open_bytes + self._session.expected_bytes
        if needed <= self._limits.large_bytes:
            needed = 0
        if not needed and not self._has_reservation:
            return
        self._has_reservation = needed > 0
        self._is_waiting_for_memory = not self._port.reserve(self, needed, kept)
        self._regulate()

    def on_granted(self) -> None:
        """Resume after the memory for a large message has been granted."""
        self._is_waiting_for_memory = False
        self._regulate()

    def _open_next(self) -> bool:
        """Decode the next message into requests. Return False if none is available or valid."""
        if not self._inbox:
            return False
        message = self._inbox.popleft()
        self._inbox_bytes -= len(message)
        self._open_bytes = len(message)
        try:
            requests = decode_requests(message)
        except DECODE_ERRORS as error:
            return self._refuse_message(message, error)
        self._requests.extend(requests)
        self._in_flight += len(requests)
        self._port.requests += len(requests)
        return True

    def _refuse_message(self, message: bytes, error: Exception) -> bool:
        """Reject each request in an invalid message. Drop the client if they cannot be parsed."""
        try:
            numbers = decode_numbers(message)
        except DECODE_ERRORS:
            self.drop(DropReason.UNDECODABLE)
            return False
        detail, _, place = str(error).partition(" - at ")
        if place == "`$[0]`":
            detail = f"must be {VERSION}, the protocol version that this node supports"
        problem = fault_error(ProblemKind.INVALID_CONTENT, place.strip("`") or "$", detail).problem
        self._in_flight += len(numbers)
        self._port.requests += len(numbers)
        for number in numbers:
            self._respond(number, (problem_fields(problem),))
        return False

    # Processing

    def _may_work(self) -> bool:
        return (
            not (self._is_over or self._is_stopping)
            and self.unread_since is None
            and self._in_flight - len(self._requests) < self._limits.unanswered_requests
            and self._transactions_in_flight < self._limits.unanswered_transactions
        )

    def _has_work(self) -> bool:
        return self._may_take() or (bool(self._requests or self._inbox) and self._may_work())

    def _validate(self, request: Submit, count: int, size_bytes: int) -> tuple[int, int]:
        """Validate one slice of a batch. After the last slice, submit or reject the batch."""
        validator = self._validator
        if validator is None:
            validator = self._validator = BatchValidator(request)
        seen = validator.advance(count, size_bytes)
        if validator.is_done:
            self._requests.popleft()
            self._validator = None
            if validator.problem is not None:
                self._respond(request.number, (problem_fields(validator.problem),))
            else:
                self._transactions_in_flight += len(request.transactions)
                if validator.deferred_errors:
                    self._queue_look_up(DeferredRequest(request, validator.deferred_errors))
                else:
                    numbers = (request.number,)
                    self._offer(request.wait, request.timeout_ms, request.transactions, numbers)
        return seen

    def _begin(self, wait: Wait, timeout_ms: int, group: list[tuple[int, bytes]]) -> None:
        """Validate single-transaction requests, and submit the valid ones in one call."""
        if not pass_fast_check([raw for _, raw in group]):
            taken = []
            for number, raw in group:
                if (problem := transaction_problem(raw)) is not None:
                    self._transactions_in_flight -= 1
                    self._respond(number, (problem_fields(problem),))
                elif (deferred := deferred_name_error(raw)) is not None:
                    request = Submit(number, wait, timeout_ms, (raw,))
                    self._queue_look_up(DeferredRequest(request, [deferred]))
                else:
                    taken.append((number, raw))
            group = taken
        if group:
            numbers, transactions = zip(*group, strict=True)
            self._offer(wait, timeout_ms, transactions, numbers)

    def _offer(
        self, wait: Wait, timeout_ms: int, transactions: tuple[bytes, ...], numbers: tuple[int, ...]
    ) -> None:
        """Submit the transactions of one batch, or of several single-transaction requests."""
        self._last_call += 1
        place = self._last_call
        try:
            call = self._port.node.begin_submit(
                transactions,
                wait=wait,
                timeout_s=timeout_ms / 1_000,
                on_done=partial(self._on_done, place, numbers),
            )
        except LedgerError as error:
            self._transactions_in_flight -= len(transactions)
            refusal = (problem_fields(error_problem(error)),)
            for number in numbers:
                self._respond(number, refusal)
            return
        self._port.transactions += len(transactions)
        if not call.is_done:
            self._calls[place] = call

    def _on_done(self, place: int, numbers: tuple[int, ...], outcomes: list[Outcome]) -> None:
        """Queue the responses for a completed submit. The node may call this synchronously."""
        self._calls.pop(place, None)
        self._transactions_in_flight -= len(outcomes)
        if self._is_over:
            return
        # The node's loop calls this method, so an exception must affect only this connection.
        with self._port.guard(self):
            self._queue_outcomes(numbers, outcomes)

    def _queue_outcomes(self, numbers: tuple[int, ...], outcomes: list[Outcome]) -> None:
        if len(numbers) == len(outcomes):
            for number, outcome in zip(numbers, outcomes, strict=True):
                self._responses.append((number, (outcome_fields(outcome),)))
        else:
            (number,) = numbers
            self._responses.append((number, [outcome_fields(outcome) for outcome in outcomes]))
        self._port.flush_soon(self)

    def _respond(self, number: int, outcomes: Sequence[Fields]) -> None:
        self._responses.append((number, outcomes))
        self._port.flush_soon(self)

    # Look-ups run sequentially, because they are not on the hot path.

    def _queue_look_up(self, request: LookUp | DeferredRequest) -> None:
        self._look_ups.append((request, self._port.now))
        if self._look_up_task is None:
            self._look_up_task = asyncio.get_running_loop().create_task(self._look_up_all())

    async def _look_up_all(self) -> None:
        with self._port.guard(self):
            while self._look_ups:
                request, began_s = self._look_ups.popleft()
                if isinstance(request, DeferredRequest):
                    await self._settle(request)
                    continue
                self._respond(request.number, await self._look_up(request, began_s))
            self._look_up_task = None

    async def _look_up(self, request: LookUp, began_s: float) -> list[Fields]:
        """Run a look-up. Its time in the connection's queue counts towards its timeout."""
        port, timeout_ms = self._port, request.timeout_ms
        left_ms = max(1, timeout_ms - int((port.now - began_s) * 1000))
        read = partial(look_up, port.node, replace(request, timeout_ms=left_ms))
        try:
            return await run_read(
                port.look_ups, port.source(self), read, timeout_ms=timeout_ms, began_s=began_s
            )
        except ProblemError as error:
            return [problem_fields(error.problem)]

    async def _settle(self, deferred: DeferredRequest) -> None:
        """Submit a request if all its invalid transactions are retries. Otherwise reject it."""
        request = deferred.request
        problem = await find_refusal(self._port.node, deferred)
        if problem is None:
            numbers = (request.number,)
            self._offer(request.wait, request.timeout_ms, request.transactions, numbers)
        else:
            self._transactions_in_flight -= len(request.transactions)
            self._respond(request.number, (problem_fields(problem),))

    # Flow control

    def _write(self, data: bytes) -> None:
        if not data:
            return
        self._transport.write(data)
        if self.unsent_bytes > self._limits.unsent_bytes:
            self.drop(DropReason.UNREAD)

    def _regulate(self) -> None:
        """Pause or resume reading, depending on whether the connection can accept more input."""
        if self._is_over:
            return
        may_work = self._may_work()
        if self._has_work():
            self._port.wake(self)
        is_waiting = self._is_waiting_for_memory or bool(self._inbox or self._requests)
        is_full = is_waiting or bool(self._arrived) or not may_work
        if is_full == self._is_paused:
            return
        self._is_paused = is_full
        now = self._port.now
        if is_full:
            self._paused_at = now
            self._transport.pause_reading()
        else:
            # Time spent paused does not count against the client's timeouts.
            pause_s = now - self._paused_at
            self._received_at = min(now, self._received_at + pause_s)
            self._begun_at = min(now, self._begun_at + pause_s)
            self._transport.resume_reading()

    def _arrives_too_slowly(self, seconds: float) -> bool:
        """Return whether a message that started `seconds` ago has timed out or is too slow."""
        session = self._session
        is_large = session.expected_bytes > self._limits.large_bytes
        return seconds > self._limits.arrival_s or (
            is_large and is_too_slow(session.buffered_bytes, seconds)
        )

    def _check_silence(self, now: float) -> None:
        session, limits = self._session, self._limits
        silent_s = now - self._received_at
        longest_s = limits.silent_s if session.speaks_ping else limits.unpinged_silent_s
        if session.ttl_s is not None:
            longest_s = min(longest_s, max(session.ttl_s, limits.tick_s))
        if session.expected_bytes and self._arrives_too_slowly(now - self._begun_at):
            self.drop(DropReason.ARRIVAL_TIME)
        elif silent_s > longest_s:
            self.drop(DropReason.SILENT)
        elif (
            session.speaks_ping
            and now - max(self._received_at, self._pinged_at) > limits.ping_after_s
        ):
            self._pinged_at = now
            session.queue_ping()
            self._write(session.take_output())
