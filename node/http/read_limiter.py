"""Limits how many connections the event loop reads from in one turn.

In one turn the loop reads from every socket that is ready, and closes those whose clients have
gone: of thousands at one moment, heartbeats would wait for the last. So only the connections that
were heard last are left to it. All others are watched: once there is something to read from one,
that waits for a turn of its source (`fair_turns`), and the connection then takes the place of the
one that was heard the longest ago. Up to AT_WILL connections this costs nothing. Relies on epoll,
which can be watched itself; where there is none, as on macOS, all are left to the loop.
"""

from __future__ import annotations

import asyncio
import select
from collections import OrderedDict
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.node.limits.fair_scheduling import TURN_S

if TYPE_CHECKING:
    from bitnexus.node.limits.fair_scheduling import FairScheduler

AT_WILL: Final = 256
"""Connections that the loop reads from at will: at worst from all of them in one turn."""
READ_S: Final = 0.000_05
"""What it takes the loop to read from one, and to begin with what that asks for."""
assert AT_WILL > 2 * TURN_S / READ_S, "whoever has its turn is read from before it gives way"

_HAS_EPOLL: Final = hasattr(select, "epoll")


class Readable(Protocol):
    """A connection, as far as it is read from."""

    transport: asyncio.Transport
    wire: asyncio.Transport | None
    source: str
    is_paused: bool
    gone: asyncio.Future[None]


class ReadLimiter:
    """Reads from the connections of one server."""

    def __init__(self, fair: FairScheduler) -> None:
        self._fair = fair
        self._at_will: OrderedDict[Readable, None] = OrderedDict()
        """Who was heard the longest ago comes first."""
        self._watched: dict[int, Readable] = {}
        self._descriptors: dict[Readable, int] = {}
        """Of those that are watched, or were: to watch one again takes less."""
        self._epoll: select.epoll | None = None

    def join(self, connection: Readable) -> None:
        """Leave a connection to the loop, and watch another one if those are too many."""
        self._at_will[connection] = None
        if len(self._at_will) > AT_WILL and _HAS_EPOLL:
            longest_silent, _ = self._at_will.popitem(last=False)
            self._watch(longest_silent)

    def join_again(self, connection: Readable) -> None:
        """Read on from a connection that was watched, or had left."""
        (connection.wire or connection.transport).resume_reading()
        self.join(connection)

    def leave(self, connection: Readable) -> None:
        """Forget a connection that is over, or is not to be read from for now."""
        self._at_will.pop(connection, None)
        descriptor = self._descriptors.pop(connection, None)
        if descriptor is not None:
            del self._watched[descriptor]
            assert self._epoll is not None
            with suppress(OSError):  # it is closed already
                self._epoll.unregister(descriptor)

    def close(self) -> None:
        """Watch nobody any more."""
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
        except OSError:  # no descriptor or memory is left: the loop goes on reading from it
            self._at_will[connection] = None
            return
        self._descriptors[connection] = descriptor
        self._watched[descriptor] = connection
        wire.pause_reading()

    def _on_ready(self) -> None:
        assert self._epoll is not None
        for descriptor, _ in self._epoll.poll(0, AT_WILL):
            connection = self._watched[descriptor]
            self._fair.run(connection.source, partial(self._read, connection), more_s=READ_S)

    def _read(self, connection: Readable) -> None:
        if not connection.is_paused and not connection.gone.done():
            self.join_again(connection)
