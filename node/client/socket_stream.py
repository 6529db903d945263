"""A TCP or TLS stream that the caller's thread and the event loop can use, one after the other.

An asyncio transport belongs to its loop, and a gevent socket belongs to its thread. This stream
therefore uses the `_socket` module, which gevent does not patch, and encrypts in memory.
"""

from __future__ import annotations

import _socket
import asyncio
import ssl
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from bitnexus.node.client.direct import Interruption, is_outside, move_to_loop
from bitnexus.node.client.threads import wait_for_socket

if TYPE_CHECKING:
    from collections.abc import Mapping

_READ_BYTES: Final = 1 << 16


class _SocketStream:
    """A `Stream` on a non-blocking socket. Create it on the loop."""

    def __init__(self, socket: _socket.socket) -> None:
        self._socket = socket
        self._loop = asyncio.get_running_loop()
        self._unsent = bytearray()
        self._ready: asyncio.Event | None = None
        """The event for which a task waits while the loop watches the socket."""

    def write(self, data: bytes) -> None:
        self._unsent += data
        self._flush()

    async def read(self, block_until: float) -> bytes:
        while True:
            # Wait first, so that an endless response cannot starve the loop and its timeouts.
            if not is_outside(self._loop):
                await self._wait_on_loop()
            elif (left_s := block_until - monotonic()) > 0:
                self._block(left_s)
            else:
                await move_to_loop()
            if self._unsent:
                self._flush()
            try:
                return self._socket.recv(_READ_BYTES)
            except OSError as error:
                _check_origin(error)
                if not isinstance(error, BlockingIOError):
                    raise

    def is_quiet(self) -> bool:
        try:
            self._socket.recv(1, _socket.MSG_PEEK)
        except OSError as error:
            _check_origin(error)
            return isinstance(error, BlockingIOError) and not self._unsent
        return False

    def close(self) -> None:
        self._end_wait()
        self._socket.close()

    def _flush(self) -> None:
        try:
            del self._unsent[: self._socket.send(self._unsent)]
        except OSError as error:
            _check_origin(error)
            if isinstance(error, ConnectionError):
                self._unsent.clear()  # `read` returns an early response, or reports the failure
            elif not isinstance(error, BlockingIOError):
                raise

    def _block(self, seconds: float) -> None:
        try:
            wait_for_socket(self._socket.fileno(), seconds, is_writing=bool(self._unsent))
        except (OSError, EOFError, ValueError) as error:  # the types that `http.py` handles
            raise Interruption(error) from error

    async def _wait_on_loop(self) -> None:
        ready = asyncio.Event()
        self._loop.add_reader(self._socket.fileno(), ready.set)
        self._ready = ready
        try:
            if self._unsent:
                self._loop.add_writer(self._socket.fileno(), ready.set)
            await ready.wait()
        finally:
            self._end_wait()

    def _end_wait(self) -> None:
        if self._ready is not None:
            self._loop.remove_reader(self._socket.fileno())
            if self._unsent:
                self._loop.remove_writer(self._socket.fileno())
            self._ready.set()
            self._ready = None


def _check_origin(error: OSError) -> None:
    """Raise Interruption if a signal handler raised `error`, and not the socket.

    A handler can run after `send` or `recv` has moved its bytes, so repeating that call would send
    the bytes twice or lose them. Unlike the socket, a handler adds a frame to the traceback.
    """
    if error.__traceback__ is not None and error.__traceback__.tb_next is not None:
        raise Interruption(error) from error


class _TlsStream:
    """A `Stream` that encrypts a `_SocketStream`."""

    def __init__(self, plain: _SocketStream, context: ssl.SSLContext, host: str) -> None:
        self._plain = plain
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)

    async def handshake(self) -> None:
        """Verify the server's certificate and agree on keys. Raises OSError."""
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                pass
            else:
                return  # the last handshake message is sent with the first request
            if not await self._receive(0.0):
                raise ConnectionResetError("the connection closed during the TLS handshake")

    def write(self, data: bytes) -> None:
        unwritten = memoryview(data)
        while unwritten:
            unwritten = unwritten[self._tls.write(unwritten) :]
        self._plain.write(self._outgoing.read())

    async def read(self, block_until: float) -> bytes:
        while self._incoming.pending or await self._receive(block_until):
            try:
                return self._tls.read(_READ_BYTES)  # a whole record, which has at most 16 KiB
            except ssl.SSLWantReadError:
                continue
        return b""

    def is_quiet(self) -> bool:
        return not self._incoming.pending and self._plain.is_quiet()

    def close(self) -> None:
        self._plain.close()

    async def _receive(self, block_until: float) -> bool:
        """Send pending TLS messages, and receive more bytes. Return False at the end of input."""
        if self._outgoing.pending:
            self._plain.write(self._outgoing.read())
        return self._incoming.write(await self._plain.read(block_until)) > 0


async def open_stream(
    host: str, tls: ssl.SSLContext | None, options: Mapping[str, Any]
) -> _SocketStream | _TlsStream:
    """Connect with the `options` of asyncio's `create_connection`. Raises OSError or ValueError."""
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_connection(asyncio.Protocol, **options)
    try:
        socket = _socket.socket(fileno=_socket.dup(transport.get_extra_info("socket").fileno()))
    finally:
        transport.abort()
    socket.settimeout(0)
    plain = _SocketStream(socket)
    if tls is None:
        return plain
    try:
        encrypted = _TlsStream(plain, tls, host)
        await encrypted.handshake()
    except BaseException:
        plain.close()
        raise
    return encrypted
