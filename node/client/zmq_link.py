"""One DEALER socket to a node's client port, shared by concurrent calls.

Requests from the same event-loop iteration are sent in one message. The link connects on first use
and reconnects after a failure. A failure ends all calls in flight, and each error reports whether
the request may have been sent. ZMQ_IMMEDIATE prevents queueing without a connection, so "not sent"
is reliable.
"""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, urlsplit

import zmq
from zmq.utils import z85

from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.client.http import quote_invalid_url
from bitnexus.node.client.resolver import resolve
from bitnexus.node.client.waits import Waits
from bitnexus.node.config import join_address
from bitnexus.node.keys.identity import IdentityError, curve_public_z85
from bitnexus.node.protocol.port_messages import (
    MAX_MESSAGE_BYTES,
    MAX_REQUESTS,
    Submit,
    decode_answers,
    encode_requests,
)
from bitnexus.node.system.aio.deadlines import Deadlines
from bitnexus.node.system.aio.failure_guard import FailureGuard
from bitnexus.node.system.aio.zmq_loop import Monitor, Reader, SocketHub

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from bitnexus.node.client.resolver import LastKnownAddresses, OwnLookups
    from bitnexus.node.protocol.port_messages import LookUp, PortOutcome

CONNECT_S: Final = 2.0
"""The connect timeout, including the handshake."""
SCHEME: Final = "tcp://"

_HEX_KEY: Final = re.compile("[0-9a-f]{64}")
_HEARTBEAT_MS: Final = 5_000
_SILENT_MS: Final = 15_000
_REQUEST_BYTES: Final = 64
"""An upper bound on the encoding overhead of one request."""
_PREFIX_BYTES: Final = 5
_FAILED: Final = (
    zmq.EVENT_CLOSED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
)
_EVENT_MESSAGES: Final[dict[int, str]] = {
    zmq.EVENT_CLOSED: "is unreachable",
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "rejected this client's key",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: "aborted the handshake: check the node's key in the URL",
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "failed the CURVE handshake with a protocol error",
}


class LinkError(Exception):
    """A request got no response. `may_be_recorded` is False if it was never sent."""

    def __init__(self, detail: str, *, may_be_recorded: bool) -> None:
        super().__init__(detail)
        self.may_be_recorded = may_be_recorded


@dataclass(frozen=True, slots=True)
class PortAddress:
    """The address of a node's client port, and the node's Ed25519 public key."""

    host: str
    port: int
    public_key: bytes

    @classmethod
    def of(cls, url: str) -> PortAddress:
        """Parse `tcp://host:port?key=<64 hex digits>`. Raises ValueError."""
        try:
            parts = urlsplit(url)
            host, port = parts.hostname, parts.port
            query = dict(parse_qsl(parts.query, strict_parsing=bool(parts.query)))
        except ValueError as error:
            raise ValueError(f"{quote_invalid_url(url)} is not a URL: {error}") from error
        key = query.pop("key", "")
        is_whole = parts.scheme == "tcp" and host and port and not parts.path.strip("/")
        if not is_whole or query or parts.fragment or not _HEX_KEY.fullmatch(key):
            raise ValueError(
                f"{quote_invalid_url(url)} is not a client port URL of the form "
                "tcp://HOST:PORT?key=<the node's public key in hex>"
            )
        assert host is not None
        assert port is not None
        try:
            curve_public_z85(bytes.fromhex(key))
        except IdentityError as error:
            raise ValueError(f"{quote_invalid_url(url)}: {error}") from error
        return cls(host, port, bytes.fromhex(key))

    def __str__(self) -> str:
        """Return the URL without the key."""
        return SCHEME + join_address(self.host, self.port)


@dataclass(slots=True)
class _Call:
    """A request in flight and the future for its response."""

    request: Submit | LookUp
    answer: asyncio.Future[tuple[PortOutcome, ...]]
    extensions_s: Iterator[float]
    is_sent: bool = False
    received_before: int = 0
    """The number of messages that the link had received when it sent the request."""


class PortLink:
    """The link to one client port, on one event loop. `client_secret` is a CURVE key."""

    def __init__(self, address: PortAddress, client_secret: bytes) -> None:
        self.address = address
        self._client_secret = client_secret
        self._calls: dict[int, _Call] = {}
        self._unsent: dict[int, _Call] = {}
        self._deadlines = Deadlines[int](self._expire)
        self._last_number = 0
        self._received = 0
        self.received_at = float("-inf")
        """The loop's time of the last message from the node."""
        self._connection: _Connection | None = None
        self._waits = Waits()
        self._hosts: list[str] = []
        """The resolved addresses that have not been tried yet."""
        self._last_known: LastKnownAddresses | None = None

    @property
    def connection(self) -> object | None:
        """The identity of the current connection, or None if the link is disconnected."""
        return self._connection

    async def ask(
        self,
        make: Callable[[int], Submit | LookUp],
        timeout_s: float,
        extensions_s: Iterable[float] = (),
        lookups: OwnLookups | None = None,
    ) -> tuple[PortOutcome, ...]:
        """Send the request `make(number)` and return its outcomes. Raises LinkError.

        Each time that the timeout would expire, the next item of `extensions_s` extends it. The
        attempts of one call pass the same `lookups`.
        """
        loop = asyncio.get_running_loop()
        if self._connection is None:
            began = loop.time()
            await self._connect(min(CONNECT_S, timeout_s), {} if lookups is None else lookups)
            timeout_s -= loop.time() - began
        self._last_number += 1
        number = self._last_number
        call = _Call(make(number), loop.create_future(), iter(extensions_s))
        self._calls[number] = self._unsent[number] = call
        self._deadlines.add(number, timeout_s)
        if len(self._unsent) == 1:
            loop.call_soon(self.send)
        try:
            return await call.answer
        finally:
            self._deadlines.discard(number)
            self._calls.pop(number, None)
            self._unsent.pop(number, None)

    def close(self) -> None:
        """Close the link permanently and fail the calls in flight."""
        self._waits.close()
        self._break("was closed by this client")

    async def _connect(self, timeout_s: float, lookups: OwnLookups) -> None:
        """Resolve the host name without blocking the event loop, and open the socket."""
        address = self.address
        try:
            async with self._waits.within(timeout_s):
                found, last_known = await resolve(address.host, address.port, lookups)
                if self._connection is not None:  # a concurrent call has connected
                    return
                if self._waits.is_closed:
                    raise LinkError(f"{address} was closed by this client", may_be_recorded=False)
                self._hosts = list(dict.fromkeys(str(place[4][0]) for place in found))
                self._open_next()
                self._last_known = last_known
                if last_known is not None:
                    last_known.watch(lambda: self._break("may have left its last known address"))
        except (OSError, TimeoutError, UnicodeError) as error:
            detail = f"{address}: cannot resolve the host name: {type(error).__name__} {error}"
            raise LinkError(detail, may_be_recorded=False) from error

    def _open_next(self) -> None:
        """Connect to the next untried address of the host."""
        self._connection = _Connection(
            SCHEME + join_address(self._hosts.pop(0), self.address.port),
            server_key=curve_public_z85(self.address.public_key),
            secret_key=z85.encode(self._client_secret),
            link=self,
        )

    # Callbacks of the connection

    def take(self, message: bytes) -> None:
        """Deliver the responses in a message, ignoring responses to calls that have ended."""
        self._received += 1
        self.received_at = asyncio.get_running_loop().time()
        try:
            answers = decode_answers(message)
        except DECODE_ERRORS as error:
            self._break(f"is not a ledger node: {error}")
            return
        for answer in answers:
            call = self._calls.get(answer.number)
            if call is not None and not call.answer.done():
                call.answer.set_result(answer.outcomes)

    def broken(self, event: int) -> None:
        """Handle a failed connection. Try the host's next address, if any, before failing."""
        if event == zmq.EVENT_CLOSED and self._hosts and self._connection is not None:
            self._connection.close()
            self._open_next()
            self.send()
            return
        self._break(_EVENT_MESSAGES.get(event, "closed the connection"))

    def failed(self, error: BaseException) -> None:
        """Close the connection after an internal error, and fail the calls in flight."""
        self._break(f"was disconnected after an internal client error: {error!r}")

    def send(self) -> None:
        """Send queued requests until the socket would block."""
        while self._unsent and self._connection is not None:
            calls = self._next_calls()
            if not self._connection.send(calls):
                return
            for call in calls:
                call.is_sent, call.received_before = True, self._received
                self._unsent.pop(call.request.number, None)

    def _next_calls(self) -> list[_Call]:
        """Return as many queued calls as fit into one message, but at least one."""
        calls: list[_Call] = []
        size_bytes = 0
        for call in self._unsent.values():
            size_bytes += _size_bytes(call.request)
            if calls and (size_bytes > MAX_MESSAGE_BYTES or len(calls) == MAX_REQUESTS):
                break
            calls.append(call)
        return calls

    def _expire(self, number: int) -> None:
        call = self._calls.get(number)
        if call is not None and not call.answer.done():
            if extra_s := next(call.extensions_s, 0):
                self._deadlines.add(number, extra_s)
                return
            detail = f"{self.address} did not respond in time"
            call.answer.set_exception(LinkError(detail, may_be_recorded=call.is_sent))
            # A gateway may have forgotten the connection, which the heartbeats detect much later.
            if call.is_sent and call.received_before == self._received:
                self._break("did not respond in time")

    def _break(self, words: str) -> None:
        connection, self._connection = self._connection, None
        if connection is None:
            return
        connection.close()
        if self._last_known is not None:
            self._last_known.cancel()
        for call in self._calls.values():
            if not call.answer.done():
                detail = f"{self.address} {words}"
                call.answer.set_exception(LinkError(detail, may_be_recorded=call.is_sent))
        self._unsent.clear()


class _Connection:
    """A DEALER socket for one TCP connection. It never reconnects."""

    def __init__(
        self, address: str, *, server_key: bytes, secret_key: bytes, link: PortLink
    ) -> None:
        self._link = link
        guard = FailureGuard(link.failed)
        self._hub = SocketHub(asyncio.get_running_loop(), guard)
        self._socket = self._hub.socket(zmq.DEALER)
        self._socket.curve_serverkey = server_key
        self._socket.curve_secretkey = secret_key
        self._socket.curve_publickey = zmq.curve_public(secret_key)
        for option, value in (
            (zmq.IMMEDIATE, 1),
            (zmq.RECONNECT_IVL, -1),
            (zmq.CONNECT_TIMEOUT, int(CONNECT_S * 1_000)),  # the kernel's default is two minutes
            (zmq.HANDSHAKE_IVL, int(CONNECT_S * 1_000)),
            (zmq.HEARTBEAT_IVL, _HEARTBEAT_MS),
            (zmq.HEARTBEAT_TIMEOUT, _SILENT_MS),
            (zmq.IPV6, 1),
        ):
            self._socket.setsockopt(option, value)
        self._monitor = Monitor(self._hub, self._socket, _FAILED, self._on_event)
        self._reader = Reader(self._hub, self._socket, self._read_one)
        self._socket.connect(address)

    def send(self, calls: list[_Call]) -> bool:
        """Send requests in one message. Return False if the socket is not writable yet."""
        is_sent = bool(self._events() & zmq.POLLOUT)
        if is_sent:
            message = encode_requests([call.request for call in calls])
            self._socket.send(message, zmq.DONTWAIT)
        # ZMQ_FD is edge-triggered, and any socket call can consume the edge. Check again for a
        # response or a connection that arrived in the meantime.
        news = zmq.POLLIN if is_sent else zmq.POLLIN | zmq.POLLOUT
        if self._events() & news:
            self._reader.wake()
        return is_sent

    def _events(self) -> int:
        events = self._socket.getsockopt(zmq.EVENTS)
        assert isinstance(events, int)
        return events

    def close(self) -> None:
        self._reader.close()
        self._monitor.close()
        self._socket.close()
        self._hub.context.term()

    def _read_one(self) -> bool:
        try:
            message = self._socket.recv(zmq.DONTWAIT)
        except zmq.Again:
            self._link.send()
            return False
        self._link.take(message)
        return True

    def _on_event(self, event: int) -> None:
        # First read the responses that arrived before the disconnect.
        while self._is_current() and self._read_one():
            pass
        if self._is_current():
            self._link.broken(event)

    def _is_current(self) -> bool:
        return not self._socket.closed


def _size_bytes(request: Submit | LookUp) -> int:
    if not isinstance(request, Submit):
        return _REQUEST_BYTES
    transactions = request.transactions
    return _REQUEST_BYTES + sum(map(len, transactions)) + _PREFIX_BYTES * len(transactions)
