"""TCP proxies that can cut, slow and reset the links between nodes and to clients.

A proxy listens on a node's advertised address and forwards to the address that the node binds.
CURVE passes through unchanged, because it authenticates keys and not addresses. The kernel
identifies the connecting process (see `sockets`), so one proxy per node serves all incoming links.

Peer messages are one-way: a connection from A to B carries only handshakes and pongs back, and A
cannot send without them. The whole connection therefore belongs to the link from A to B. On a
client connection, requests and responses use separate links.

A cut link behaves like a network that drops every packet. Established connections stall, even when
closing, and resume after healing. New connections are not forwarded until then. asyncio's flow
control bounds the buffered data.

A connection that has lost bytes cannot continue, so it is reset when the link stops discarding.
"""

import asyncio
import contextlib
import fcntl
import socket
import struct
import termios
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final, cast

from bitnexus.cluster.chaos.sites.responses import HttpResponses
from bitnexus.node.api.http.listener import Acceptor
from bitnexus.node.config import join_address, split_address

_HELD_BYTES: Final = 256 * 1024
"""The bytes that a slow or cut link buffers before the proxy stops reading from the sender."""
_PIECE_BYTES: Final = 16 * 1024
_PROBE_S: Final = 0.05
_BACKLOG: Final = 512
_TURNS: Final = 5
"""The number of event-loop iterations needed to close a socket completely."""
_ESTABLISHED: Final = 1
"""The TCP_INFO state of a connection that neither side has closed."""
_RESET: Final = struct.pack("ii", 1, 0)
"""SO_LINGER with a zero timeout, which makes close() send a reset."""
_BLOCKED: Final = "connections_blocked"
_DISCARDED: Final = "bytes_discarded"
_DROPPED: Final = "responses_dropped"
_THROTTLED: Final = "bytes_throttled"
_DELAYED: Final = "bytes_delayed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """The effect of one fault on a link."""

    cut: bool = False
    swallow: bool = False
    """True to discard all bytes. New connections are accepted but never receive data."""
    drops_responses: bool = False
    """True to discard the responses on a link to clients. Requests still reach the node."""
    delay_s: float = 0.0
    jitter_s: float = 0.0
    bytes_per_s: float | None = None

    @property
    def counted(self) -> str:
        """The name of the count that measures this condition's effect."""
        if self.cut:
            return _BLOCKED
        if self.swallow or self.drops_responses:
            return _DISCARDED if self.swallow else _DROPPED
        return _DELAYED if self.bytes_per_s is None else _THROTTLED


class Link:
    """A directed link, with the conditions of the active faults, keyed by fault number."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._conditions: dict[int, Condition] = {}
        self._flows: set[_Flow] = set()
        self.counts: Counter[int] = Counter()
        """The measured effect of each fault, in the unit of its `Condition.counted`."""
        self.is_cut = False
        self.swallows = False
        self._delay_s = self._jitter_s = 0.0
        self.bytes_per_s: float | None = None

    def put(self, fault: int, condition: Condition) -> None:
        """Set or replace a fault's condition on this link."""
        self._conditions[fault] = condition
        self._settle()

    def lift(self, fault: int) -> None:
        if fault in self._conditions:
            self.count_blocked()
            del self._conditions[fault]
            self._settle()

    def reset(self) -> int:
        """Reset the link's connections, and return their number."""
        connections = {flow.connection for flow in self._flows}
        for connection in connections:
            connection.reset()
        return len(connections)

    def count(self, counted: str, amount: int) -> None:
        for fault, condition in self._conditions.items():
            if condition.counted == counted:
                self.counts[fault] += amount

    def count_blocked(self, flows: Iterable[_Flow] | None = None) -> None:
        """Count the connections that wait for a cut to end, once for each fault."""
        cuts = {fault for fault, condition in self._conditions.items() if condition.cut}
        for flow in self._flows if flows is None else flows:
            if cuts and (new := cuts - flow.connection.blocked_by) and flow.is_waiting():
                flow.connection.blocked_by |= new
                self.counts.update(new)

    def delay_s(self) -> float:
        return self._delay_s + self._random.uniform(0.0, self._jitter_s)

    def join(self, flow: _Flow) -> None:
        self._flows.add(flow)

    def leave(self, flow: _Flow) -> None:
        self.count_blocked([flow])
        self._flows.discard(flow)

    def _settle(self) -> None:
        """Combine all conditions: delays add up, and the lowest bandwidth applies."""
        conditions = self._conditions.values()
        self.is_cut = any(one.cut for one in conditions)
        self.swallows = any(one.swallow or one.drops_responses for one in conditions)
        self._delay_s = sum(one.delay_s for one in conditions)
        self._jitter_s = sum(one.jitter_s for one in conditions)
        rates = [one.bytes_per_s for one in conditions if one.bytes_per_s is not None]
        self.bytes_per_s = min(rates, default=None)
        for flow in tuple(self._flows):
            flow.changed()


class Links:
    """All links of a cluster, created on first use."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._links: dict[tuple[str, str], Link] = {}
        self._counted: dict[int, str] = {}

    def link(self, source: str, target: str) -> Link:
        """Return the link from `source` to `target`, each a node name or `history.CLIENTS`."""
        if (source, target) not in self._links:
            self._links[source, target] = Link(self._random)
        return self._links[source, target]

    def put(self, fault: int, pairs: Iterable[tuple[str, str]], condition: Condition) -> None:
        self._counted[fault] = condition.counted
        for source, target in pairs:
            self.link(source, target).put(fault, condition)

    def lift(self, fault: int, pairs: Iterable[tuple[str, str]] | None = None) -> None:
        for link in self._links.values() if pairs is None else [self.link(*pair) for pair in pairs]:
            link.lift(fault)

    def reset(self, pairs: Iterable[tuple[str, str]]) -> int:
        """Reset the connections on these links, and return their number."""
        return sum(self.link(source, target).reset() for source, target in pairs)

    def effect_of(self, fault: int) -> dict[str, int]:
        """Return what a fault's conditions have done so far."""
        for link in self._links.values():
            link.count_blocked()
        return {self._counted[fault]: sum(link.counts[fault] for link in self._links.values())}


class _Flow:
    """One direction of a connection. It forwards bytes in order, under its link's conditions."""

    def __init__(
        self, connection: _Connection, link: Link, responses: HttpResponses | None = None
    ) -> None:
        self.connection = connection
        self.link = link
        self._responses = responses
        self._has_lost_bytes = False
        self.source: asyncio.Transport | None = None
        self.sink: asyncio.Transport | None = None
        self._held: deque[tuple[float, bytes]] = deque()
        self._held_bytes = 0
        self._last_due = 0.0
        self.is_ended = False
        self.is_finished = False
        """True once all data and the EOF have been forwarded."""
        self._is_sink_full = False
        self._is_paused = False
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        link.join(self)

    def take(self, data: bytes) -> None:
        link, size = self.link, len(data)
        if self._responses is not None:
            data, dropped = self._responses.take(data, is_dropping=link.swallows)
            link.count(_DROPPED, dropped)
        elif link.swallows:
            data = b""
        link.count(_DISCARDED, size - len(data))
        self._has_lost_bytes |= len(data) < size
        if not data:
            return
        if delay_s := link.delay_s():
            link.count(_DELAYED, len(data))
        link.count(_THROTTLED, len(data))
        due = max(self._last_due, self._loop.time() + delay_s)
        self._last_due = due
        self._held.append((due, data))
        self._held_bytes += len(data)
        self.move()

    def end(self) -> None:
        """Handle EOF from the source. Buffered data is forwarded first."""
        self.is_ended = True
        self.connection.move()

    def changed(self) -> None:
        if self._has_lost_bytes and not self.link.swallows:
            self.connection.reset()
            return
        if not self.link.is_cut:
            self.connection.try_open()
        self.move()

    def is_waiting(self) -> bool:
        """Return whether the connection is not yet forwarded, or its source has unsent bytes."""
        if self.sink is None or self._held:
            return True
        if self.source is None or self.source.is_closing():
            return False
        descriptor = self.source.get_extra_info("socket").fileno()
        return any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))

    def sink_full(self, *, is_full: bool) -> None:
        self._is_sink_full = is_full
        self.move()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.link.leave(self)

    def move(self) -> None:
        """Forward the data that is due, and pause the source if too much is buffered."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.sink is not None and not self.link.is_cut:
            self._pass_on(self.sink)
        self._pace_source()

    def _pass_on(self, sink: asyncio.Transport) -> None:
        # Do not write to a closing sink. Its `connection_lost` ends the connection.
        while self._held and not self._is_sink_full and not sink.is_closing():
            due, data = self._held[0]
            wait_s = due - self._loop.time()
            if wait_s > 0:
                self._timer = self._loop.call_later(wait_s, self.move)
                return
            rate = self.link.bytes_per_s
            self._held.popleft()
            if rate is not None:
                data, rest = data[:_PIECE_BYTES], data[_PIECE_BYTES:]
                next_due = self._loop.time() + len(data) / rate
                if rest:
                    self._held.appendleft((next_due, rest))
                elif self._held:
                    first_due, first = self._held[0]
                    self._held[0] = (max(first_due, next_due), first)
                self._last_due = max(self._last_due, next_due)
            self._held_bytes -= len(data)
            sink.write(data)
        # An EOF would reveal the loss at once, so it waits until the other end has closed too.
        is_hidden = self._has_lost_bytes and not self.connection.is_ended
        if self.is_ended and not self._held and not self.is_finished and not is_hidden:
            self.is_finished = True
            self.connection.finish(sink)

    def _pace_source(self) -> None:
        """Pause or resume reading. Reading pauses on a cut link too, to hide the source's EOF."""
        source = self.source
        if source is None or source.is_closing():
            return
        wants_pause = self.sink is None or self.link.is_cut or self._held_bytes > _HELD_BYTES
        if self.link.swallows:
            wants_pause = False
        if wants_pause and not self._is_paused:
            source.pause_reading()
        elif self._is_paused and not wants_pause:
            source.resume_reading()
        self._is_paused = wants_pause


class _End(asyncio.Protocol):
    """One socket of a proxied connection. It feeds one flow and drains the other."""

    def __init__(self, connection: _Connection, *, feeds: _Flow, drains: _Flow) -> None:
        self._connection = connection
        self._feeds = feeds
        self._drains = drains

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop transports are not subclasses
        made = transport.get_extra_info("socket")
        with contextlib.suppress(OSError):  # it may be reset by now
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connection.transports.append(transport)
        self._feeds.source = transport
        self._drains.sink = transport
        self._feeds.move()
        self._drains.move()

    def data_received(self, data: bytes) -> None:
        self._feeds.take(data)

    def eof_received(self) -> bool:
        self._feeds.end()
        return True

    def pause_writing(self) -> None:
        self._drains.sink_full(is_full=True)

    def resume_writing(self) -> None:
        self._drains.sink_full(is_full=False)

    def connection_lost(self, error: Exception | None) -> None:
        self._connection.lost(is_reset=error is not None)


class _Connection:
    """An accepted connection, paired with the proxy's own connection to the node."""

    def __init__(self, proxy: Proxy, forward: Link, backward: Link) -> None:
        self.transports: list[asyncio.Transport] = []
        self._proxy = proxy
        self._forward = _Flow(self, forward)
        self._backward = _Flow(self, backward, proxy.responses and proxy.responses())
        self.blocked_by: set[int] = set()
        """The faults that have counted this connection as blocked."""
        self._opening: asyncio.Task[None] | None = None
        self._is_over = False

    @property
    def is_ended(self) -> bool:
        """True once both sockets have received EOF."""
        return self._forward.is_ended and self._backward.is_ended

    def move(self) -> None:
        self._forward.move()
        self._backward.move()

    def near(self) -> _End:
        return _End(self, feeds=self._forward, drains=self._backward)

    def try_open(self) -> None:
        """Connect to the node once, as soon as the connection is not cut or black-holed."""
        if self._opening is not None or self._is_over:
            return
        if self._forward.link.is_cut or self._backward.link.is_cut or self._forward.link.swallows:
            return
        if not self._is_wanted():
            self.reset()
            return
        self._opening = asyncio.create_task(self._open(), name="connect the proxy to its node")
        self._proxy.keep(self._opening)

    def _is_wanted(self) -> bool:
        """Return whether the initiator is still connected, because no EOF is read on a cut link."""
        (near,) = self.transports
        try:
            info = near.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)
        except OSError:
            return False
        return bool(info[0] == _ESTABLISHED)

    async def _open(self) -> None:
        host, port = split_address(self._proxy.target)
        far = _End(self, feeds=self._backward, drains=self._forward)
        try:
            await asyncio.get_running_loop().create_connection(lambda: far, host, port)
        except OSError:
            await self._proxy.refused()
            self.reset()
            return
        if self._is_over:
            self.reset()

    def finish(self, sink: asyncio.Transport) -> None:
        """Forward the EOF of one direction. Close the connection once both have finished."""
        if self._forward.is_finished and self._backward.is_finished:
            self.close()
        elif not sink.is_closing():
            with contextlib.suppress(OSError):  # just reset; `connection_lost` cleans up
                sink.write_eof()

    def lost(self, *, is_reset: bool) -> None:
        """Close or reset both sockets after one of them is lost."""
        if self._is_over:
            return
        if is_reset:
            self.reset()
        else:
            self.close()

    def reset(self) -> None:
        for transport in self.transports:
            with contextlib.suppress(OSError, ValueError):  # it is closed already
                transport.get_extra_info("socket").setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, _RESET
                )
        self._end(lambda transport: transport.abort())

    def close(self) -> None:
        """Close both sockets after flushing their buffers."""
        self._end(lambda transport: transport.close())

    def _end(self, how: Callable[[asyncio.Transport], None]) -> None:
        self._is_over = True
        self._forward.close()
        self._backward.close()
        self._proxy.forget(self)
        for transport in self.transports:
            how(transport)


class Proxy:
    """Listens on `address` and forwards connections to `target`. Both are `host:port`."""

    def __init__(
        self,
        address: str,
        target: str,
        links: Callable[[tuple[str, int]], tuple[Link, Link] | None],
        responses: Callable[[], HttpResponses] | None = None,
    ) -> None:
        """Create a proxy. `links` maps a source address to its (forward, backward) links.

        If `links` returns None, the connection is rejected. `responses` creates the reader of a
        client connection's responses.
        """
        self.address = address
        self.target = target
        self.responses = responses
        self._links = links
        self._connections: set[_Connection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._acceptor: Acceptor | None = None
        self._place = socket.socket()
        """A bound socket that reserves the address while the proxy is not listening."""
        self._is_closed = False

    async def start(self) -> None:
        """Start listening, or raise OSError. For port 0, `address` is set to the chosen port."""
        host, _, port = self.address.rpartition(":")
        self._place.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._place.bind((host, int(port)))
        self.address = join_address(host, self._place.getsockname()[1])
        self._listen()

    async def close(self) -> None:
        self._is_closed = True
        self._stop_listening()
        self._place.close()
        for connection in tuple(self._connections):
            connection.reset()
        while self._tasks:
            await asyncio.wait(self._tasks)
        for _ in range(_TURNS):
            await asyncio.sleep(0)

    async def refused(self) -> None:
        """Stop listening until the target accepts connections again.

        Peers must observe a refused connection, because they retry much sooner after a reset.
        """
        if self._acceptor is not None and not self._is_closed:
            self._stop_listening()
            self.keep(asyncio.create_task(self._wait_for_target(), name="wait for a node"))

    async def _wait_for_target(self) -> None:
        host, port = split_address(self.target)
        loop = asyncio.get_running_loop()
        while not self._is_closed:
            try:
                probe, _ = await loop.create_connection(asyncio.Protocol, host, port)
            except OSError:
                await asyncio.sleep(_PROBE_S)
                continue
            probe.abort()
            if not self._is_closed:
                self._listen()
            return

    def _listen(self) -> None:
        listener = socket.socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(self._place.getsockname())
        listener.listen(_BACKLOG)
        listener.settimeout(0)
        self._acceptor = Acceptor(listener, partial(_Arrival, self))

    def _stop_listening(self) -> None:
        """Close the listener, which refuses the connections that are not yet accepted."""
        if self._acceptor is not None:
            self._acceptor.close()
            self._acceptor = None

    def accept(self, source: tuple[str, int]) -> _Connection | None:
        """Create a connection for `source`. Return None if the connecting process is unknown."""
        links = None if self._is_closed else self._links(source)
        if links is None:
            return None
        connection = _Connection(self, *links)
        self._connections.add(connection)
        return connection

    def keep(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def forget(self, connection: _Connection) -> None:
        self._connections.discard(connection)


class _Arrival(asyncio.Protocol):
    """A temporary protocol that identifies an accepted socket and hands it to its connection."""

    def __init__(self, proxy: Proxy, source: tuple[str, int]) -> None:
        self._proxy = proxy
        self._source = source

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)  # uvloop transports are not subclasses
        connection = self._proxy.accept(self._source)
        if connection is None:
            transport.abort()
            return
        end = connection.near()
        transport.set_protocol(end)
        end.connection_made(transport)
        connection.try_open()
