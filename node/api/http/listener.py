"""Listening sockets and the accept loop."""

import asyncio
import errno
import socket
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from bitnexus.node.system.listen_address import family_of, supported_host

type Connect = Callable[
    [Callable[[], asyncio.Protocol], socket.socket], Coroutine[Any, Any, object]
]

_BACKLOG: Final = 2_048
"""The length of the kernel's queue of connections that are not accepted yet."""
_AT_ONCE: Final = 64
"""The number of connections to accept per event-loop iteration. Each takes about 0.1 ms."""
_REFUSED: Final = {
    errno.EADDRINUSE: "is in use by another process",
    errno.EADDRNOTAVAIL: "is not an address of this machine",
    errno.EACCES: "may not be used by this user",
}
_TOO_MANY: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_PAUSE_S: Final = 0.1
"""How long accepting pauses if the process is out of file descriptors or memory."""


class ListenError(OSError):
    """The server cannot listen on an address. The message is one line for the operator."""

    def __init__(self, what: str, host: str, port: int, cause: OSError) -> None:
        reason = _REFUSED.get(cause.errno or 0, str(cause))
        super().__init__(cause.errno, f"{what} address {host} port {port} {reason}")
        self.host = host
        self.port = port

    def __str__(self) -> str:
        """Return the message without OSError's errno prefix."""
        return str(self.strerror)


def listen(what: str, host: str, port: int) -> socket.socket:
    """Return a non-blocking listening socket. Port 0 selects a free port.

    Raises ListenError. `what` names the service in the error message.
    """
    try:
        host = supported_host(host)
        # asyncio disables Nagle's algorithm only for IPPROTO_TCP sockets. Otherwise the second
        # write of a response would wait 40 ms for a delayed ACK.
        listener = socket.socket(family_of(host), socket.SOCK_STREAM, socket.IPPROTO_TCP)
    except OSError as error:
        raise ListenError(what, host, port, error) from error
    try:
        if listener.family == socket.AF_INET6:  # accept IPv4 too, whatever the system's default
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        # Allow binding while old connections are in TIME_WAIT.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Accepted sockets inherit these options. Keep-alive detects clients that vanish.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listener.bind((host, port))
        listener.settimeout(0)
        listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        raise ListenError(what, host, port, error) from error
    return listener


class Acceptor:
    """Accepts many connections per event-loop iteration.

    uvloop's servers accept one per iteration, so a burst of a few hundred clients on a busy node
    would wait for seconds.
    """

    def __init__(
        self,
        listener: socket.socket,
        make: Callable[[Any], asyncio.Protocol],
        *,
        connect: Connect | None = None,
    ) -> None:
        """Start accepting. `make` creates the protocol for a client address.

        `connect` attaches the protocol to the socket. It defaults to `connect_accepted_socket`.
        """
        self._listener = listener
        self._make = make
        self._loop = asyncio.get_running_loop()
        self._connect = connect or self._loop.connect_accepted_socket
        self._can_cancel = connect is not None
        """False for uvloop's own connect, because cancelling it leaks a half-open connection."""
        self._pause: asyncio.TimerHandle | None = None
        self._arriving: set[asyncio.Task[object]] = set()
        self._loop.add_reader(listener, self._accept)

    def close(self) -> None:
        """Stop accepting. Connections that are still in the backlog are refused."""
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._listener)
        self._listener.close()
        if self._can_cancel:
            for arriving in self._arriving:
                arriving.cancel()

    async def wait_closed(self) -> None:
        """Wait until every accepted connection has its protocol or is closed."""
        if self._arriving:
            await asyncio.wait(self._arriving)

    def _accept(self) -> None:
        for _ in range(_AT_ONCE):
            try:
                accepted, address = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno not in _TOO_MANY:
                    continue  # The error concerns only that connection. See accept(2).
                self._loop.remove_reader(self._listener)
                self._pause = self._loop.call_later(
                    _PAUSE_S, self._loop.add_reader, self._listener, self._accept
                )
                return
            accepted.setblocking(False)  # noqa: FBT003 - its only parameter
            arriving = self._loop.create_task(self._connect(partial(self._make, address), accepted))
            self._arriving.add(arriving)
            arriving.add_done_callback(partial(self._on_arrival, accepted))

    def _on_arrival(self, accepted: socket.socket, arriving: asyncio.Task[object]) -> None:
        self._arriving.discard(arriving)
        if arriving.cancelled():
            accepted.close()
