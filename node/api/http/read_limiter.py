"""Limits how many connections the event loop reads from in one iteration.

The loop reads from every ready socket in each iteration, so thousands of sockets would delay
heartbeats. Only `MAX_ACTIVE_READERS` connections stay registered with the loop. The others are
watched with a separate epoll. When one becomes readable, it goes through fair scheduling and
replaces the connection that was activated first. Without epoll, as on macOS, there is no limit.
"""

import asyncio
import select
from collections import OrderedDict
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from bitnexus.node.system.limits.fair_scheduling import TURN_S, FairScheduler

MAX_ACTIVE_READERS: Final = 256
"""The maximum number of connections that the event loop reads from directly."""
READ_S: Final = 0.000_05
"""The estimated time to read from one connection and start its request."""
assert MAX_ACTIVE_READERS > 2 * TURN_S / READ_S, (
    "a connection must be read before it is deactivated"
)

_HAS_EPOLL: Final = hasattr(select, "epoll")


class Readable(Protocol):
    """The connection interface that `ReadLimiter` uses."""

    transport: asyncio.Transport
    wire: asyncio.Transport | None
    source: str
    is_paused: bool
    gone: asyncio.Future[None]


class ReadLimiter:
    """Moves a server's connections between the event loop and a separate epoll."""

    def __init__(self, fair: FairScheduler) -> None:
        self._fair = fair
        self._active: OrderedDict[Readable, None] = OrderedDict()
        """The connections that the loop reads from, in order of activation."""
        self._watched: dict[int, Readable] = {}
        self._descriptors: dict[Readable, int] = {}
        """The descriptors in the epoll. They stay registered, because re-arming is cheaper."""
        self._epoll: select.epoll | None = None

    def join(self, connection: Readable) -> None:
        """Activate a connection. If too many are active, move the oldest to the epoll."""
        self._active[connection] = None
        if len(self._active) > MAX_ACTIVE_READERS and _HAS_EPOLL:
            longest_silent, _ = self._active.popitem(last=False)
            self._watch(longest_silent)

    def join_again(self, connection: Readable) -> None:
        """Resume reading from a connection that was watched or paused."""
        (connection.wire or connection.transport).resume_reading()
        self.join(connection)

    def leave(self, connection: Readable) -> None:
        """Remove a connection that is closed or paused."""
        self._active.pop(connection, None)
        descriptor = self._descriptors.pop(connection, None)
        if descriptor is not None:
            del self._watched[descriptor]
            assert self._epoll is not None
            with suppress(OSError):  # The socket is already closed.
                self._epoll.unregister(descriptor)

    def close(self) -> None:
        """Close the epoll."""
        if self._epoll is not None:
            asyncio.get_running_loop().remove_reader(self._epoll.fileno())
            self._epoll.close()
            self._epoll = None
            self._watched.clear()
            self._descriptors.clear()

    def _watch(self, connection: Readable) -> None:
        wire = connection.wire or connection.transport
        if wire.is_closing():
            return
        once = select.EPOLLIN | select.EPOLLONESHOT
        descriptor = self._descriptors.get(connection)
        try:
            if self._epoll is None:
                self._epoll = select.epoll()
                asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._on_ready)
            if descriptor is None:
                descriptor = wire.get_extra_info("socket").fileno()
                self._epoll.register(descriptor, once)
            else:
                self._epoll.modify(descriptor, once)
        except OSError:  # Out of descriptors or memory, so leave the connection active.
            self._active[connection] = None
            return
        self._descriptors[connection] = descriptor
        self._watched[descriptor] = connection
        wire.pause_reading()

    def _on_ready(self) -> None:
        assert self._epoll is not None
        for descriptor, _ in self._epoll.poll(0, MAX_ACTIVE_READERS):
            connection = self._watched[descriptor]
            self._fair.run(connection.source, partial(self._read, connection), more_s=READ_S)

    def _read(self, connection: Readable) -> None:
        if not connection.is_paused and not connection.gone.done():
            self.join_again(connection)
