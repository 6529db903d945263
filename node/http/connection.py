"""The protocol of one connection: it carries out one request after the other.

What a client sends is read until a request is whole; what comes beyond that waits until the request
has its answer, and nothing more is read meanwhile. An answer to what cannot be understood, is too
large or too slow is the last one of its connection. `service` says what requests mean.

One look at all connections each second (`look`) is cheaper than a timer for each request, and it
also ends those that send a head byte by byte, or nothing at all.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from bitnexus.node.aio.failure_guard import Guard
from bitnexus.node.api.problems import (
    ProblemError,
    ProblemKind,
    error_reply,
    full_problem,
    make_problem,
    problem_reply,
)
from bitnexus.node.api.transaction_decoder import MAX_AT_ONCE_BYTES, MAX_BODY_BYTES
from bitnexus.node.http.jobs import INTERNAL, STOPPING
from bitnexus.node.http.parser import ChunkedBody, check_beginning
from bitnexus.node.http.responses import CLOSE, CONTINUE, KEEP_ALIVE
from bitnexus.node.http.service import body_limit
from bitnexus.node.limits.buffer_limits import LEAST_BYTES_PER_S, is_too_slow

if TYPE_CHECKING:
    from bitnexus.node.api.reply import Reply, StreamReply
    from bitnexus.node.http.jobs import Job
    from bitnexus.node.http.service import RequestHead, Service

ARRIVAL_TIMEOUT_S: Final = 30
"""How long a request may take to arrive whole: one that never ends must not hold memory."""
KEEP_ALIVE_S: Final = 75
"""How long an idle connection is kept: longer than clients keep theirs, so that they close it."""
FIRST_REQUEST_S: Final = 2
"""How long a client that has just connected is taken to be about to ask."""
LINGER_S: Final = 5.0
"""How long what a client still sends is dropped after a last answer, so that it can read that."""
UNREAD_TIMEOUT_S: Final = 60
"""How long a client may leave answers unread once its network's buffers are full: they hold memory,
and to close such a connection would wait for the client for as long as it likes."""
ROOMLESS_BYTES: Final = MAX_AT_ONCE_BYTES
"""A body up to this needs no room: there is one for each connection, whose number is bounded."""
MAX_KEPT_BYTES: Final = 64 << 10
"""What may have come of further requests before nothing more is read: then it is not noticed either
that the client has gone."""

_BODY_TOO_LARGE: Final = make_problem(
    ProblemKind.TOO_LARGE, f"only a POST may have more than {ROOMLESS_BYTES} bytes of body"
)
_OK: Final = 200
_CHUNKED: Final = (b"transfer-encoding", b"chunked")
_LINE_END: Final = b"\r\n"
_LAST_CHUNK: Final = b"0\r\n\r\n"


class HttpConnection(asyncio.Protocol):
    """One connection. Nothing of it refers to itself when it is over: it is freed at once."""

    transport: asyncio.Transport
    wire: asyncio.Transport | None = None
    """What TLS writes to, where it is spoken: an answer waits there, whatever its size."""
    host: str = ""
    """The address of the other side."""
    source: str = ""
    """What that counts as, see `sources`."""
    is_proxy: bool = False
    """Whether it is trusted to say whose requests it brings."""
    work: Job | None = None
    """What the request under way waits for."""
    unread_since: float | None = None
    """When the client stopped reading, or was to be closed; None while it reads."""

    _head: RequestHead | None = None
    """That of a request whose body is arriving."""
    _chunks: ChunkedBody | None = None
    """That body, where it comes in chunks."""
    _begun_at: float | None = None
    """When the request began that has not arrived whole; None between requests."""
    _idle_since: float | None = None
    """When the last answer was given, while nothing has come since."""
    _lingering_since: float | None = None
    """When the last answer was given on a connection on which more may come; it is dropped."""
    _is_stopping: bool = False
    _has_eof: bool = False
    """Whether the client has closed its sending side."""
    is_paused: bool = False
    """Whether nothing more is read."""
    _is_due: bool = False
    """Whether `_go_on` will be called."""
    _connection: bytes = b""
    """The field of the answer under way that says how the connection goes on."""
    _cors: bytes = b""
    """The CORS header fields of that response."""
    _is_head_only: bool = False
    _is_streaming: bool = False
    """Whether an answer has begun and is still being made."""
    _has_room: bool = False
    _answered: asyncio.Future[None] | None = None

    def __init__(self, service: Service) -> None:
        self._service = service
        self._buffer = bytearray()
        """What has come and is not used."""
        self._loop = asyncio.get_running_loop()
        self.gone: asyncio.Future[None] = self._loop.create_future()
        self._can_write = asyncio.Event()
        self._can_write.set()

    # What the loop says

    def connection_made(  # type: ignore[override] # as of sockets
        self, transport: asyncio.Transport
    ) -> None:
        """Expect a first request, or turn away one connection too many."""
        self.transport = transport
        if self.wire is not None:
            transport.set_write_buffer_limits(high=1)  # it has any once the wire has its fill
        address = transport.get_extra_info("peername")
        if address is not None:
            self.host = address[0]
            self.source = self._service.sources.address(self.host)
            self.is_proxy = self._service.sources.is_proxy(self.host)
        self._begun_at = self._loop.time()
        self._service.connections.add(self)
        self._service.reading.join(self)
        admitted = self._service.admitted
        if not admitted.take(self, self.source):
            transport.abort()
        elif admitted.excess > 0:
            self._loop.call_soon(self._service.make_room)

    def data_received(self, data: bytes) -> None:
        """Carry out a request that comes whole, as nearly all do, and keep whatever else comes."""
        if self._lingering_since is not None:
            return
        if not self._buffer and self.work is None and self.unread_since is None:
            used = self._take(data)
            if used == len(data):
                return
            data = data[used:]
            if not used:
                self._buffer += data
                return
        self._buffer += data
        if self._is_due and self._chunks is not None:
            self._limit_buffer()  # chunks arrive faster than they are decoded
        self._go_on_soon()

    def eof_received(self) -> bool:
        """Return whether to keep the connection open for responses (RFC 9112 §9.6).

        A half-close cannot be distinguished from a close. An event stream has no final response to
        wait for, and the event loop does not support a half-close over TLS.
        """
        self._has_eof = True
        self._service.reading.leave(self)
        return self.wire is None and not self._is_streaming and self._has_pending_request

    def pause_writing(self) -> None:
        """Note when the client stopped reading."""
        self.unread_since = self._loop.time()
        self._can_write.clear()

    def resume_writing(self) -> None:
        """Go on once it reads again."""
        self.unread_since = None
        self._can_write.set()
        self._go_on_soon()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - as the loop calls it
        """Give up what is under way: nobody would hear the answer."""
        service, work = self._service, self.work
        self._buffer.clear()
        self._can_write.set()
        service.connections.discard(self)
        service.admitted.leave(self)
        service.reading.leave(self)
        self._leave_room()
        self.work = None
        self._note_answered()
        if work is not None:
            work.leave(self)
        self.gone.set_result(None)

    # Requests

    def _go_on_soon(self) -> None:
        """Take the next request in a turn of its own, once none is under way."""
        if self.work is not None or self.unread_since is not None:
            self._limit_buffer()
        elif not self._is_due and self._buffer:
            self._is_due = True
            # Not from here: this may be called while the node is at work.
            self._loop.call_soon(self._service.api.fair.run, self.source, self._go_on)

    def _limit_buffer(self) -> None:
        """Stop reading while too much input is buffered."""
        if len(self._buffer) > MAX_KEPT_BYTES and not self.is_paused:
            self.is_paused = True
            self.transport.pause_reading()
            self._service.reading.leave(self)

    @property
    def _has_pending_request(self) -> bool:
        """Whether a request is in progress, or buffered input is still to be parsed."""
        is_blocked = self.unread_since is not None and bool(self._buffer)
        return self.work is not None or self._is_due or is_blocked

    def _close_after_eof(self) -> None:
        """Close a half-closed connection once every complete request has its response."""
        if self._has_eof and not self._has_pending_request:
            self.transport.close()

    def _go_on(self) -> None:
        """Take what was kept, as far as one request."""
        self._is_due = False
        is_busy = self.work is not None or self.unread_since is not None
        if is_busy or self.transport.is_closing():
            return
        used = self._take(self._buffer) if self._buffer else 0
        del self._buffer[:used]
        if used and self._buffer:
            self._go_on_soon()
        else:
            self._read_on()
            self._close_after_eof()

    def _read_on(self) -> None:
        if self.is_paused and not self.transport.is_closing():
            self.is_paused = False
            self.transport.resume_reading()
            self._service.reading.join_again(self)

    def _take(self, data: bytes | bytearray) -> int:
        """Take one step: a head with its body, a head alone, or a body; return what was used."""
        with Guard(self._fail):
            try:
                return self._take_step(data)
            except ProblemError as error:
                self._answer_last(error_reply(error))
        return len(data)

    def _take_step(self, data: bytes | bytearray) -> int:
        if self._head is not None:
            return self._take_body(self._head, data)
        if data[0] in _LINE_END:  # empty lines begin no request (RFC 9112 §2.2)
            return len(data) - len(data.lstrip(_LINE_END))
        head = self._service.read_head(data)
        if head is None:
            self._note_beginning(data)
            return 0
        self._cors = head.sender.cors
        fields, start = head.sender.fields, len(head.text)
        end = start + fields.body_bytes
        if end <= len(data) and not fields.is_chunked:
            if fields.body_bytes > ROOMLESS_BYTES:
                self._hold_room(head, fields.body_bytes)
            self._begin(head, bytes(data[start:end]))
            return end
        if head.refusal is None:
            self._await_body(head, is_alone=start == len(data))
            return start
        self._answer_last(head.refusal)
        return len(data)

    def _fail(self, fault: Exception) -> None:
        """Log a fault of our own and answer 500: a request must never stop the node."""
        self._service.report(fault)
        self._answer_last(problem_reply(INTERNAL))

    def _await_body(self, head: RequestHead, *, is_alone: bool) -> None:
        """Wait for the body of a request; `is_alone` says that none of it is here."""
        self._service.refuse_while_full(head)
        self._head = head
        self._idle_since = None
        if self._begun_at is None:
            self._begun_at = self._loop.time()
        fields = head.sender.fields
        if fields.is_chunked:
            self._chunks = ChunkedBody(body_limit(head.call.route))
        self._hold_room(head, fields.body_bytes)
        expected = b",".join(fields.values(b"expect")).lower()
        if is_alone and expected == b"100-continue" and not head.call.line.is_old:
            self.transport.write(CONTINUE)

    def _take_body(self, head: RequestHead, data: bytes | bytearray) -> int:
        chunks = self._chunks
        if chunks is None:
            used = head.sender.fields.body_bytes
            if len(data) < used:
                return 0
            body = bytes(data[:used])
        else:
            used = chunks.take(data)
            if not chunks.is_whole:
                self._hold_room(head, chunks.size_bytes + len(data) - used)
                return used
            body = chunks.body
        self._begin(self._service.renew(head), body)
        return used

    def _begin(self, head: RequestHead, body: bytes) -> None:
        self._head = self._chunks = self._begun_at = self._idle_since = None
        line, options = head.call.line, head.sender.fields.connection
        if line.is_old:
            # An HTTP/1.0 proxy may have framed a chunked body differently (RFC 9112 §6.1).
            is_kept = b"keep-alive" in options and not head.sender.fields.is_chunked
            self._connection = KEEP_ALIVE if is_kept else CLOSE
        else:
            self._connection = CLOSE if b"close" in options else b""
        self._is_head_only = line.method == "HEAD"
        if head.refusal is None:
            self._service.carry_out(self, head, body)
        else:
            self._service.refuse(self, head, head.refusal)

    def _note_beginning(self, data: bytes | bytearray) -> None:
        """Note that a part of a head is here, if it is one; raises ProblemError."""
        if self._idle_since is not None or self._begun_at is None:
            self._idle_since = None
            self._begun_at = self._loop.time()
        if not self._buffer:
            check_beginning(bytes(data))

    def _hold_room(self, head: RequestHead, size_bytes: int) -> None:
        """Hold room for a large body until it is answered; raises ProblemError if there is none."""
        if size_bytes <= ROOMLESS_BYTES:
            return
        if head.call.line.method != "POST":
            raise ProblemError(_BODY_TOO_LARGE)
        if not self._service.room.take(self, self.source, min(size_bytes, MAX_BODY_BYTES)):
            raise ProblemError(full_problem())
        self._has_room = True

    def _leave_room(self) -> None:
        if self._has_room:
            self._has_room = False
            self._service.room.leave(self)

    # Answers

    def answer(self, reply: Reply) -> None:
        """Answer the request under way."""
        if self.transport.is_closing():
            self.work = None  # nobody hears the answer
            return
        service = self._service
        service.api.counts[reply.status] += 1
        if self._is_stopping:
            self._connection = CLOSE
        data = service.responses.encode(reply, self._connection + self._cors)
        if self._is_head_only and reply.body:
            data = data[: -len(reply.body)]
        self.transport.write(data)
        self._finish()

    async def answer_stream(self, reply: StreamReply) -> None:
        """Answer with what is made meanwhile, no faster than the client reads."""
        if self.transport.is_closing() or (self._has_eof and reply.run is not None):
            self.transport.close()
            return
        service = self._service
        service.api.counts[_OK] += 1
        self._is_streaming = True
        headers = reply.headers
        if reply.run is not None and not self._connection:
            headers = (*headers, _CHUNKED)
        elif reply.run is not None:
            self._connection = CLOSE  # which is where the answer ends
        self.transport.write(service.responses.encode_start(headers, self._connection + self._cors))
        if reply.run is not None:
            is_chunked = self._connection is not CLOSE
            await reply.run(self._write_chunk if is_chunked else self._write_part)
            if is_chunked:
                await self._write_part(_LAST_CHUNK)
        self._is_streaming = False
        self._finish()

    def answer_fault(self, reply: Reply) -> None:
        """Answer that we are at fault; half an answer cannot be taken back."""
        if self._is_streaming:
            self.transport.abort()
        else:
            self.answer(reply)

    def _answer_last(self, reply: Reply) -> None:
        """Answer though more of the request may come, and drop that until the client closes.

        To close with input unread would reset the connection, and with it the answer
        (RFC 9112 §9.6).
        """
        service = self._service
        service.api.counts[reply.status] += 1
        self.transport.write(service.responses.encode(reply, CLOSE + self._cors))
        self._lingering_since = self._loop.time()
        self._head = self._chunks = self._begun_at = self._idle_since = None
        self._buffer.clear()
        self._leave_room()
        self._read_on()
        if self.transport.can_write_eof():  # by TLS there is no half of an end
            with suppress(OSError):  # the client has reset the connection: the loop ends it
                self.transport.write_eof()

    def _finish(self) -> None:
        """Go on after an answer, or close."""
        self.work = None
        if self._answered is not None:
            self._note_answered()
        self._leave_room()
        if self._connection is CLOSE:
            self.transport.close()
            return
        self._idle_since = self._loop.time()
        if self._buffer:
            self._go_on_soon()
        elif self._has_eof:
            self._close_after_eof()

    def _note_answered(self) -> None:
        if self._answered is not None:
            self._answered.set_result(None)
            self._answered = None

    async def _write_chunk(self, data: bytes) -> None:
        await self._write_part(b"%x\r\n%b\r\n" % (len(data), data))

    async def _write_part(self, data: bytes) -> None:
        """Write, and wait while the client does not read."""
        if not self.transport.is_closing():
            self.transport.write(data)
        await self._can_write.wait()

    # Time and the end

    @property
    def unsent_bytes(self) -> int:
        """What waits for the client."""
        on_wire = 0 if self.wire is None else self.wire.get_write_buffer_size()
        return self.transport.get_write_buffer_size() + on_wire

    @property
    def is_at_rest(self) -> bool:
        """Whether the connection is idle, or its client has probably disconnected."""
        if self._has_eof:
            return True
        begun_at = self._begun_at
        if begun_at is not None and self._loop.time() < begun_at + FIRST_REQUEST_S:
            return False
        is_asked = self.work is not None or self._head is not None or bool(self._buffer)
        return not is_asked and not self.unsent_bytes

    def look(self, now: float) -> None:
        """End what has taken too long; called each second."""
        if self.transport.is_closing():
            self._look_at_end(now)
        elif self.unread_since is not None:
            if now - self.unread_since >= UNREAD_TIMEOUT_S:
                self.transport.abort()
        elif self._lingering_since is not None:
            if now - self._lingering_since >= LINGER_S:
                self.transport.close()
        elif self._begun_at is not None and self.work is None:
            self._look_at_arrival(now - self._begun_at)
        elif self._idle_since is not None and now - self._idle_since >= KEEP_ALIVE_S:
            self.transport.close()

    def stop(self) -> asyncio.Future[None] | None:
        """Close after the answer under way, or now; return what is done once that is given."""
        self._is_stopping = True
        if self.work is None and self._head is None:
            if not self.transport.is_closing():
                self.transport.close()
            return None
        if self._answered is None:
            self._answered = self._loop.create_future()
        return self._answered

    def answer_stopping(self) -> None:
        """Answer what is still under way when the server does not wait any longer."""
        work = self.work
        if work is not None:
            self.answer_fault(problem_reply(work.stopping))
            work.leave(self)
        elif self._head is not None:
            self._answer_last(problem_reply(STOPPING))

    def _look_at_end(self, now: float) -> None:
        """Cut off a client that does not let its connection end.

        By TLS a client should say that it has heard the end, and many never do.
        """
        if self.unread_since is None:
            self.unread_since = now
        elif now - self.unread_since >= UNREAD_TIMEOUT_S or not self.unsent_bytes:
            self.transport.abort()

    def _look_at_arrival(self, seconds: float) -> None:
        """Refuse a request that is too slow."""
        received = len(self._buffer) + (0 if self._chunks is None else self._chunks.size_bytes)
        if seconds >= ARRIVAL_TIMEOUT_S:
            detail = f"the request did not arrive whole within {ARRIVAL_TIMEOUT_S} s"
        elif self._has_room and is_too_slow(received, seconds):
            detail = f"a large body must arrive with {LEAST_BYTES_PER_S} bytes a second"
        else:
            return
        self._answer_last(problem_reply(make_problem(ProblemKind.TOO_SLOW, detail)))
