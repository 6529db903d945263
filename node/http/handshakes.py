"""Paces TLS handshakes, so that they never starve the node's other work.

A step of a handshake takes the loop a millisecond or so, some certificates several, and hundreds
that come at one moment would keep heartbeats waiting, whoever held them back until then. So what a
newcomer says reaches TLS only when it has a turn of the loop for it, each time anew. Until all is
agreed on it counts among those who are about to come in. A semaphore around whole handshakes would
not do: a few silent clients would hold all of it. Relies on OpenSSL through the loop, whose TLS
takes what is read as any protocol with buffers of its own does.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn, cast

from bitnexus.node.aio.futures import cancelled
from bitnexus.node.api.problems import ProblemKind, make_problem, problem_reply
from bitnexus.node.http.connection import UNREAD_TIMEOUT_S, HttpConnection
from bitnexus.node.http.responses import CLOSE
from bitnexus.node.limits.buffer_limits import source_of
from bitnexus.node.limits.connection_limits import ConnectionLimit
from bitnexus.node.limits.step_limiter import StepLimiter

if TYPE_CHECKING:
    import socket
    import ssl
    from collections.abc import Callable

    from bitnexus.node.http.service import Service

HANDSHAKE_S: Final = 5.0
"""How long a newcomer may be silent."""
_WHOLE_S: Final = 30.0
"""How long a handshake may take in all, with what it waits for its turns."""
_FAREWELL_S: Final = 1.0
"""How long who is turned away may take to read why."""
_HANDSHAKE: Final = b"\x16"
"""The first byte of everybody who speaks TLS (RFC 8446 §5.1)."""
_PLAIN: Final = problem_reply(
    make_problem(ProblemKind.INVALID_REQUEST, "this node speaks TLS: ask it by https://")
)


class _BufferingProtocol(asyncio.Protocol):
    """Keeps what a client says before there is somebody to hear it."""

    def __init__(self) -> None:
        self.said = b""

    def data_received(self, data: bytes) -> None:
        self.said += data


class _PendingHandshake(_BufferingProtocol):
    """Stands between a connection and its TLS until that is agreed on."""

    wire: asyncio.Transport
    tls: asyncio.BufferedProtocol | None = None
    is_gone = False

    def __init__(self, task: asyncio.Task[None]) -> None:
        super().__init__()
        self.task = task
        self._news = asyncio.Event()

    @property
    def is_at_rest(self) -> bool:
        """Whether it has not said a word."""
        return self.tls is None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as of sockets
        self.wire = transport

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self.wire.pause_reading()
        self._news.set()

    def eof_received(self) -> None:
        if self.tls is not None:
            self.tls.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_gone = True
        self._news.set()
        if self.tls is not None:
            self.tls.connection_lost(exc)

    def note_end(self, agreeing: asyncio.Task[asyncio.Transport | None]) -> None:
        """TLS is agreed on, or never will be: whoever waits for news hears why."""
        if not agreeing.cancelled():
            agreeing.exception()  # where the client has gone nobody asks for it
        self._news.set()

    async def news(self) -> None:
        """Wait until the client has said more, or there is nothing to wait for; raises OSError."""
        async with asyncio.timeout(HANDSHAKE_S):
            await self._news.wait()
        self._news.clear()
        if self.is_gone:
            raise ConnectionResetError

    async def refuse(self, answer: bytes) -> NoReturn:
        """Give a last answer; raises OSError once the client has gone, or should have."""
        self.wire.write(answer)
        self.wire.write_eof()
        async with asyncio.timeout(_FAREWELL_S):
            while True:
                self.said = b""  # what is left unread would take the answer along
                self.wire.resume_reading()
                await self.news()

    def pass_on(self) -> None:
        """Let TLS hear what was said, and hear more."""
        assert self.tls is not None
        self.wire.resume_reading()  # before TLS, which may have heard enough for now
        while self.said and not self.is_gone:
            buffer = memoryview(self.tls.get_buffer(len(self.said)))
            part = self.said[: len(buffer)]
            buffer[: len(part)] = part
            self.said = self.said[len(part) :]
            self.tls.buffer_updated(len(part))


class HandshakeLimiter:
    """Hands connections to their protocols, encrypted where there is a certificate."""

    def __init__(
        self, tls: Callable[[], ssl.SSLContext | None], service: Service, *, limit: int
    ) -> None:
        """`tls` gives what a new connection is encrypted with, `limit` bounds the newcomers."""
        self._tls = tls
        self._service = service
        self._admitted: ConnectionLimit[_PendingHandshake] = ConnectionLimit(limit)
        self._turns = StepLimiter(1)

    async def connect(self, make: Callable[[], asyncio.Protocol], accepted: socket.socket) -> None:
        """Hand a connection on, or close it where its client speaks no TLS, or not in time."""
        loop = asyncio.get_running_loop()
        tls = self._tls()
        assert tls is not None, "a server that has begun with TLS goes on with it"
        task = asyncio.current_task()
        assert task is not None
        newcomer = _PendingHandshake(task)
        try:
            if not self._admit(newcomer, accepted):
                accepted.close()
                return
            await loop.connect_accepted_socket(lambda: newcomer, accepted)
            with suppress(OSError):  # it has gone, or is silent, or they do not agree
                await self._let_in(newcomer, make, tls)
        finally:
            self._admitted.leave(newcomer)

    def _admit(self, newcomer: _PendingHandshake, accepted: socket.socket) -> bool:
        try:
            source = source_of(accepted.getpeername()[0])
        except OSError:  # it has gone
            return False
        if not self._admitted.take(newcomer, source):
            return False
        for leaving in self._admitted.make_room():
            leaving.task.cancel()
        return True

    async def _let_in(
        self, newcomer: _PendingHandshake, make: Callable[[], asyncio.Protocol], tls: ssl.SSLContext
    ) -> None:
        """Agree on TLS, and put the protocol in the newcomer's place; raises OSError.

        Who speaks plain HTTP is told so: else it would not know what became of its request.
        """
        wire, early = newcomer.wire, _BufferingProtocol()
        try:
            await newcomer.news()
            if not newcomer.said.startswith(_HANDSHAKE):
                self._service.api.counts[_PLAIN.status] += 1
                await newcomer.refuse(self._service.responses.encode(_PLAIN, CLOSE))
            transport = await self._agree(newcomer, early, tls)
            if newcomer.is_gone:
                return  # nobody would tell the protocol
            protocol = make()
            assert isinstance(protocol, HttpConnection)
            assert newcomer.tls is not None
            protocol.wire = wire
            transport.set_protocol(protocol)
            wire.set_protocol(newcomer.tls)  # which hears from now on when the wire has its fill
            protocol.connection_made(transport)
            if early.said and not transport.is_closing():
                protocol.data_received(early.said)
            newcomer.pass_on()
        except BaseException:
            wire.abort()
            raise

    async def _agree(
        self, newcomer: _PendingHandshake, early: _BufferingProtocol, tls: ssl.SSLContext
    ) -> asyncio.Transport:
        """Shake hands, each step in its turn; raises OSError."""
        loop = asyncio.get_running_loop()
        agreeing = loop.create_task(
            loop.start_tls(
                newcomer.wire,
                early,
                tls,
                server_side=True,
                ssl_handshake_timeout=_WHOLE_S,
                ssl_shutdown_timeout=UNREAD_TIMEOUT_S,
            )
        )
        agreeing.add_done_callback(newcomer.note_end)
        try:
            await asyncio.sleep(0)  # it has put its protocol on the wire, which is not read yet
            newcomer.tls = cast("asyncio.BufferedProtocol", newcomer.wire.get_protocol())
            newcomer.wire.set_protocol(newcomer)
            while not agreeing.done():
                await self._turns.take()
                newcomer.pass_on()
                await newcomer.news()
            transport = await agreeing
        finally:
            await cancelled(agreeing)
        assert transport is not None
        return transport
