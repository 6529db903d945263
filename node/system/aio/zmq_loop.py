"""Integrates ZeroMQ sockets with an asyncio loop: reads messages and monitors connection events.

It uses non-blocking pyzmq sockets with `loop.add_reader`, at a quarter of the cost of
`zmq.asyncio`. A socket's file descriptor is edge-triggered: it signals a change of state, not that
messages are waiting. A `Reader` therefore drains its socket, and reschedules itself if it has to
stop early.
"""

import asyncio
import itertools
import struct
from collections.abc import Callable
from typing import Final

import zmq

from bitnexus.node.system.aio.failure_guard import FailureGuard

_DRAIN_MESSAGES: Final = 256
_DRAIN_S: Final = 0.002
"""The time limit for draining a socket. It is far below the default 50 ms heartbeat interval."""
_EVENT: Final = struct.Struct("=HI")  # event, value: zmq_socket_monitor(3)


def cause_of(error: zmq.ZMQError | OSError | ValueError) -> str:
    """Return an error's description without its error number or file name."""
    if isinstance(error, zmq.ZMQError):
        assert error.errno is not None, "a libzmq error must have an errno"
        return zmq.strerror(error.errno)
    if isinstance(error, OSError) and error.strerror is not None:
        return error.strerror
    return str(error)


class SocketHub:
    """The ZeroMQ context, event loop and failure guard that one transport's sockets share."""

    def __init__(self, loop: asyncio.AbstractEventLoop, guard: FailureGuard) -> None:
        self.context = zmq.Context()
        self.loop = loop
        self.guard = guard
        self._monitors = itertools.count()

    def socket(self, kind: int) -> zmq.Socket[bytes]:
        """Create a socket that discards unsent messages on close instead of blocking."""
        made = self.context.socket(kind)
        made.setsockopt(zmq.LINGER, 0)
        return made

    def monitor_address(self) -> str:
        """Return a unique inproc address for a socket monitor."""
        return f"inproc://monitor-{next(self._monitors)}"

    def call_later(self, delay_s: float, function: Callable[[], None]) -> asyncio.TimerHandle:
        """Schedule a delayed call whose exception goes to the failure guard."""
        return self.loop.call_later(delay_s, self.guard.run, function)


class Reader:
    """Reads messages from a socket in short time slices, so that other callbacks can run."""

    def __init__(
        self, hub: SocketHub, socket: zmq.Socket[bytes], read_one: Callable[[], bool]
    ) -> None:
        """Start reading. `read_one` receives a message, and returns False if no more are queued."""
        self._loop = hub.loop
        self._guard = hub.guard
        self._read_one = read_one
        self._fd = socket.fileno()
        self._closed = False
        self._loop.add_reader(self._fd, self._drain)
        # Messages that arrived before `add_reader` may not trigger another edge.
        self._turn = self._loop.call_soon(self._drain)

    def close(self) -> None:
        """Stop reading. Call this before closing the socket, whose descriptor may be reused."""
        self._closed = True
        self._turn.cancel()
        self._loop.remove_reader(self._fd)

    def wake(self) -> None:
        """Schedule a read, because other socket calls can consume the edge-triggered event."""
        self._turn.cancel()
        self._turn = self._loop.call_soon(self._drain)

    def _drain(self) -> None:
        self._turn.cancel()  # an edge may have triggered this call first
        deadline = self._loop.time() + _DRAIN_S
        with self._guard:
            for _ in range(_DRAIN_MESSAGES):
                if self._closed or self._guard.failed or not self._read_one():
                    return
                if self._loop.time() >= deadline:
                    break
            self._turn = self._loop.call_soon(self._drain)


class Monitor:
    """Receives a socket's connection events, which libzmq sends over an inproc PAIR socket."""

    def __init__(
        self,
        hub: SocketHub,
        watched: zmq.Socket[bytes],
        events: int,
        on_event: Callable[[int], None],
    ) -> None:
        """Start monitoring. Create the monitor before bind or connect, or events are missed."""
        self._watched = watched
        self._on_event = on_event
        self._pair = hub.socket(zmq.PAIR)
        # If the PAIR filled up, libzmq's I/O thread would block while holding a lock that close
        # needs.
        self._pair.setsockopt(zmq.RCVHWM, 0)
        address = hub.monitor_address()
        try:
            watched.monitor(address, events)
        except zmq.ZMQError:
            self._pair.close()
            raise
        self._pair.connect(address)
        self._reader = Reader(hub, self._pair, self._read_one)

    def close(self) -> None:
        """Stop monitoring. Call this before closing the monitored socket."""
        self._watched.disable_monitor()  # must come first, or libzmq's thread would block
        self._reader.close()
        self._pair.close()

    def _read_one(self) -> bool:
        try:
            event, _address = self._pair.recv_multipart(zmq.DONTWAIT)
        except zmq.Again:
            return False
        self._on_event(_EVENT.unpack(event)[0])
        return True
