"""The client port's server: accepts connections, schedules their work and enforces timeouts.

Clients are ordinary libzmq DEALER sockets with CURVE. The server implements the protocol itself,
because libzmq's ROUTER (4.3.5) is unsafe with untrusted clients. A client can abort the process by
claiming a routing id that libzmq's counter later reaches (an assertion in `socket_base.cpp`). It
can receive another client's responses by claiming that client's id. It can also send a multipart
message of unbounded size, which a separate ROUTER process would not prevent.

A protocol error closes only the connection that caused it.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

from bitnexus.node.api.http.listener import Acceptor, listen
from bitnexus.node.api.zmq_port.connection import PortConnection
from bitnexus.node.api.zmq_port.curve import KeyPair
from bitnexus.node.api.zmq_port.limits import DropReason, PortLimits
from bitnexus.node.api.zmq_port.zmtp import ZmtpViolation
from bitnexus.node.config import join_address
from bitnexus.node.protocol.client_keys import parse_key
from bitnexus.node.system.aio.failure_guard import Guard
from bitnexus.node.system.limits.buffer_limits import ByteBudget, source_of, unread_beyond
from bitnexus.node.system.limits.fair_scheduling import FairScheduler
from bitnexus.node.system.log import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from bitnexus.node.keys.identity import Identity
    from bitnexus.node.runtime.node import Node

_log: Final = get_logger("client_port")
_CLOSE_S: Final = 1.0


class ClientPort:
    """Serves the ZeroMQ client protocol on one address, on the event loop that calls `start`."""

    def __init__(
        self,
        node: Node,
        *,
        host: str,
        port: int,
        identity: Identity,
        client_keys: Collection[bytes] = (),
        limits: PortLimits | None = None,
    ) -> None:
        """Configure the port. `start` opens the socket. Port 0 selects a free port.

        Clients authenticate the node by `identity`. `client_keys` are the 32-byte Curve25519 public
        keys of the allowed clients. If it is empty, every client is allowed.
        """
        self.node = node
        self.host = host
        self.port = port
        self.keys = KeyPair.of(parse_key(identity.curve_secret_z85.decode("ascii")))
        self._public_key = identity.public_key
        self.limits = limits or PortLimits()
        self.budget = ByteBudget(
            self.limits.large_total_bytes, share_bytes=self.limits.large_source_bytes
        )
        self.look_ups = FairScheduler(turn_s=self.limits.turn_s)
        self.dropped: Counter[str] = Counter()
        self.requests = self.transactions = 0
        self._client_keys = frozenset(client_keys)
        self._accepted = self._rejected = 0
        self._connections: dict[PortConnection, str] = {}
        self._by_source: Counter[str] = Counter()
        self._has_changed = asyncio.Event()
        self._awake: dict[PortConnection, None] = {}
        self._to_flush: dict[PortConnection, None] = {}
        self._is_turn_due = self._is_flush_due = False
        self._acceptor: Acceptor | None = None
        self._tick: asyncio.TimerHandle | None = None
        """The timer for timeout checks. It runs only while there are connections."""

    @property
    def now(self) -> float:
        """The event loop's time in seconds."""
        return self._loop.time()

    @property
    def url(self) -> str:
        """The URL that clients connect to, including the node's public key."""
        return f"tcp://{join_address(self.host, self.port)}?key={self._public_key.hex()}"

    @property
    def metrics(self) -> dict[str, int]:
        """The counters and gauges by name, with a counter for every drop reason."""
        reasons = [*ZmtpViolation, *DropReason]
        return {
            "client_connections": len(self._connections),
            "client_connections_accepted_total": self._accepted,
            "client_connections_turned_away_total": self._rejected,
            "client_requests_total": self.requests,
            "client_transactions_total": self.transactions,
        } | {f"client_dropped_{reason}_total": self.dropped[reason] for reason in reasons}

    async def start(self) -> None:
        """Start listening, and set `port` to the bound port. Raises ListenError."""
        self._loop = asyncio.get_running_loop()
        # Leave half of the open-file limit to the rest of the node.
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._max_connections = min(self.limits.connections, files // 2)
        listener = listen("client", self.host, self.port)
        self.port = listener.getsockname()[1]
        self._acceptor = Acceptor(listener, lambda _address: PortConnection(self))

    async def stop(self) -> None:
        """Stop accepting, wait up to `stop_s` for requests in progress, then close."""
        if self._acceptor is None:
            return
        acceptor, self._acceptor = self._acceptor, None
        if self._tick is not None:
            self._tick.cancel()
        acceptor.close()
        await acceptor.wait_closed()
        for connection in list(self._connections):
            connection.stop()
        await self._wait_until(lambda: not self._is_busy(), self.limits.stop_s)
        for connection in list(self._connections):
            connection.abandon_calls()
            connection.close()
        await self._wait_until(lambda: not self._connections, _CLOSE_S)
        for connection in list(self._connections):
            connection.abort()

    # Called by connections

    def allows(self, client_key: bytes) -> bool:
        """Return whether a client with this public key may connect."""
        return not self._client_keys or client_key in self._client_keys

    def source(self, connection: PortConnection) -> str:
        """Return the address or the network of a connection's client."""
        return self._connections.get(connection, "")

    def admit(self, connection: PortConnection, host: str) -> bool:
        """Admit a connection. Return False if the total or per-source limit is reached.

        At the total limit, evict the oldest unauthenticated connection, so that a connection flood
        cannot lock out clients that have a key.
        """
        source = source_of(host)
        is_free = self._by_source[source] < self.limits.connections_per_source
        if is_free and len(self._connections) >= self._max_connections:
            is_free = self._evict_unauthenticated()
        if not is_free:
            self._rejected += 1
            return False
        self._accepted += 1
        if self._tick is None:
            self._schedule_check()
        self._connections[connection] = source
        self._by_source[source] += 1
        return True

    def _evict_unauthenticated(self) -> bool:
        """Drop the oldest connection that is still in its handshake. Return whether one existed."""
        for connection in self._connections:
            if connection.is_unauthenticated:
                connection.drop(DropReason.CROWDED_OUT)
                self.forget(connection)
                return True
        return False

    def reserve(self, connection: PortConnection, size_bytes: int, kept_bytes: int) -> bool:
        """Reserve memory for large messages. Return False if the connection must wait for it.

        While it waits, the connection retains at most `kept_bytes` of its reservation.
        """
        source, on_granted = self.source(connection), connection.on_granted
        return self.budget.hold(connection, source, size_bytes, on_granted, kept_bytes=kept_bytes)

    def forget(self, connection: PortConnection) -> None:
        """Release the resources of a closed connection."""
        source = self._connections.pop(connection, None)
        if source is None:
            return
        self._by_source[source] -= 1
        if not self._by_source[source]:
            del self._by_source[source]
        self._awake.pop(connection, None)
        self._to_flush.pop(connection, None)
        self.budget.leave(connection)
        self._has_changed.set()

    def wake(self, connection: PortConnection) -> None:
        """Schedule a time slice for a connection that has work to do."""
        self._awake[connection] = None
        self._schedule_turn()

    def flush_soon(self, connection: PortConnection) -> None:
        """Schedule a flush of the connection's responses for the next event-loop iteration."""
        self._to_flush[connection] = None
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def guard(self, connection: PortConnection) -> Guard:
        """Return a guard that logs an internal error and drops only this connection."""
        return Guard(partial(_drop_on_error, connection))

    # Scheduling and timeouts

    def _schedule_turn(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        """Let each connection with work process one slice, in round-robin order."""
        self._is_turn_due = False
        deadline = self.now + self.limits.turn_s
        for connection in list(self._awake):
            self._awake.pop(connection, None)
            has_more = False
            with self.guard(connection):
                has_more = connection.work()
            if has_more:
                self._awake[connection] = None
            if self.now >= deadline:
                break
        if self._awake:
            self._schedule_turn()

    def _flush(self) -> None:
        self._is_flush_due = False
        to_flush, self._to_flush = self._to_flush, {}
        for connection in to_flush:
            with self.guard(connection):
                connection.flush()
        self._has_changed.set()

    def _schedule_check(self) -> None:
        self._tick = self._loop.call_later(self.limits.tick_s, self._check_timeouts)

    def _check_timeouts(self) -> None:
        self._tick = None
        if self._connections:
            self._schedule_check()
        now = self.now
        for connection in list(self._connections):
            with self.guard(connection):
                connection.check_timeouts(now)
        for connection in unread_beyond(self._connections, self.limits.unsent_total_bytes):
            connection.drop(DropReason.UNREAD)

    async def _wait_until(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        """Wait until `is_done()` or the timeout, re-checking after each flush or disconnect."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not is_done():
                    self._has_changed.clear()
                    await self._has_changed.wait()

    def _is_busy(self) -> bool:
        return any(connection.is_busy for connection in self._connections)


def _drop_on_error(connection: PortConnection, fault: Exception) -> None:
    """Log an internal error and drop the connection on which it occurred."""
    _log.error("a client port connection failed with an internal error", exc_info=fault)
    connection.drop(DropReason.NODE_FAULT)
