"""Paces TLS handshakes, so that they never starve the node's other work.

A handshake step takes a millisecond or more, so hundreds at once would delay heartbeats. Client
data is therefore passed to the event loop's TLS layer one step per iteration. A semaphore around
whole handshakes would not work, because a few silent clients could hold every slot.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn, cast

from bitnexus.node.api.http.connection import UNREAD_TIMEOUT_S, HttpConnection
from bitnexus.node.api.http.responses import CLOSE
from bitnexus.node.api.http.service import Service
from bitnexus.node.api.messages.problems import ProblemKind, make_problem, problem_reply
from bitnexus.node.api.messages.tracing import begin_trace
from bitnexus.node.system.aio.futures import cancelled
from bitnexus.node.system.limits.buffer_limits import source_of
from bitnexus.node.system.limits.connection_limits import ConnectionLimit
from bitnexus.node.system.limits.step_limiter import StepLimiter

HANDSHAKE_S: Final = 5.0
"""How long a client may stay silent during the handshake."""
_TOTAL_S: Final = 30.0
"""The time limit for a whole handshake, including the time spent waiting to be scheduled."""
_LINGER_S: Final = 1.0
"""How long a rejected client has to read the error response."""
_HANDSHAKE: Final = b"\x16"
"""The first byte of a TLS handshake record (RFC 8446 §5.1)."""
_PLAIN: Final = problem_reply(
    make_problem(ProblemKind.INVALID_REQUEST, "this node requires TLS: use an https:// URL")
)


class _BufferingProtocol(asyncio.Protocol):
    """Buffers client data until the real protocol is attached."""

    def __init__(self) -> None:
        self.buffered = b""

    def data_received(self, data: bytes) -> None:
        self.buffered += data


class _PendingHandshake(_BufferingProtocol):
    """Sits between the socket and the TLS layer until the handshake completes."""

    wire: asyncio.Transport
    tls: asyncio.BufferedProtocol | None = None
    is_gone = False

    def __init__(self, task: asyncio.Task[None]) -> None:
        super().__init__()
        self.task = task
        self._wakeup = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """True if the client has not started the handshake."""
        return self.tls is None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # always a socket transport
        self.wire = transport

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self.wire.pause_reading()
        self._wakeup.set()

    def eof_received(self) -> None:
        if self.tls is not None:
            self.tls.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_gone = True
        self._wakeup.set()
        if self.tls is not None:
            self.tls.connection_lost(exc)

    def note_end(self, handshake: asyncio.Task[asyncio.Transport | None]) -> None:
        """Wake the waiting task, because the handshake has completed or failed."""
        if not handshake.cancelled():
            handshake.exception()  # Mark the exception as retrieved, in case the client is gone.
        self._wakeup.set()

    async def wait_for_data(self) -> None:
        """Wait for more data or the end of the handshake. Raises OSError on timeout or close."""
        async with asyncio.timeout(HANDSHAKE_S):
            await self._wakeup.wait()
        self._wakeup.clear()
        if self.is_gone:
            raise ConnectionResetError

    async def refuse(self, response: bytes) -> NoReturn:
        """Send an error response, then raise OSError when the client disconnects or times out."""
        self.wire.write(response)
        self.wire.write_eof()
        async with asyncio.timeout(_LINGER_S):
            while True:
                self.buffered = b""  # Closing with unread input would reset the connection.
                self.wire.resume_reading()
                await self.wait_for_data()

    def pass_on(self) -> None:
        """Pass the buffered data to the TLS layer, and resume reading."""
        assert self.tls is not None
        self.wire.resume_reading()  # Resume first, because the TLS layer may pause again.
        while self.buffered and not self.is_gone:
            buffer = memoryview(self.tls.get_buffer(len(self.buffered)))
            part = self.buffered[: len(buffer)]
            buffer[: len(part)] = part
            self.buffered = self.buffered[len(part) :]
            self.tls.buffer_updated(len(part))


class HandshakeLimiter:
    """Performs paced TLS handshakes, and then attaches the HTTP protocol to each connection."""

    def __init__(
        self, tls: Callable[[], ssl.SSLContext | None], service: Service, *, limit: int
    ) -> None:
        """`tls` returns the current TLS context. `limit` caps the concurrent handshakes."""
        self._tls = tls
        self._service = service
        self._admitted: ConnectionLimit[_PendingHandshake] = ConnectionLimit(limit)
        self._turns = StepLimiter(1)

    async def connect(self, make: Callable[[], asyncio.Protocol], accepted: socket.socket) -> None:
        """Run the handshake on an accepted socket. Close it on failure or timeout."""
        loop = asyncio.get_running_loop()
        tls = self._tls()
        assert tls is not None, "TLS cannot be turned off while the server runs"
        task = asyncio.current_task()
        assert task is not None
        client = _PendingHandshake(task)
        try:
            if not self._admit(client, accepted):
                accepted.close()
                return
            await loop.connect_accepted_socket(lambda: client, accepted)
            with suppress(OSError):  # The client disconnected, timed out or failed the handshake.
                await self._attach(client, make, tls)
        finally:
            self._admitted.leave(client)

    def _admit(self, client: _PendingHandshake, accepted: socket.socket) -> bool:
        try:
            source = source_of(accepted.getpeername()[0])
        except OSError:  # The client has disconnected.
            return False
        if not self._admitted.take(client, source):
            self._service.admitted.note_refusal(source, self._admitted.limit)
            return False
        for leaving in self._admitted.evict_excess():
            leaving.task.cancel()
        return True

    async def _attach(
        self, client: _PendingHandshake, make: Callable[[], asyncio.Protocol], tls: ssl.SSLContext
    ) -> None:
        """Complete the handshake and attach the HTTP protocol. Raises OSError.

        A client that sends plain HTTP gets an error response, so that it can see that its request
        was not processed.
        """
        wire, early = client.wire, _BufferingProtocol()
        try:
            await client.wait_for_data()
            if not client.buffered.startswith(_HANDSHAKE):
                self._service.api.counts[_PLAIN.status] += 1
                request_id = begin_trace().request_id
                await client.refuse(self._service.responses.encode(_PLAIN, CLOSE, request_id))
            transport = await self._handshake(client, early, tls)
            if client.is_gone:
                return  # The protocol would never receive `connection_lost`.
            protocol = make()
            assert isinstance(protocol, HttpConnection)
            assert client.tls is not None
            protocol.wire = wire
            transport.set_protocol(protocol)
            wire.set_protocol(client.tls)  # The TLS layer now receives the flow-control callbacks.
            protocol.connection_made(transport)
            if early.buffered and not transport.is_closing():
                protocol.data_received(early.buffered)
            client.pass_on()
        except BaseException:
            wire.abort()
            raise

    async def _handshake(
        self, client: _PendingHandshake, early: _BufferingProtocol, tls: ssl.SSLContext
    ) -> asyncio.Transport:
        """Run the handshake, one step per event-loop iteration. Raises OSError."""
        loop = asyncio.get_running_loop()
        handshake = loop.create_task(
            loop.start_tls(
                client.wire,
                early,
                tls,
                server_side=True,
                ssl_handshake_timeout=_TOTAL_S,
                ssl_shutdown_timeout=UNREAD_TIMEOUT_S,
            )
        )
        handshake.add_done_callback(client.note_end)
        try:
            await asyncio.sleep(0)  # Let `start_tls` install its protocol. Reading is still paused.
            client.tls = cast("asyncio.BufferedProtocol", client.wire.get_protocol())
            client.wire.set_protocol(client)
            while not handshake.done():
                await self._turns.take()
                client.pass_on()
                await client.wait_for_data()
            transport = await handshake
        finally:
            await cancelled(handshake)
            del handshake  # Break the reference cycle through the traceback of the task's error.
        assert transport is not None
        return transport
