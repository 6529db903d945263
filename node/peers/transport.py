"""Sends and receives messages between members, and drops messages from non-members.

One PULL socket receives from all peers. Each peer has two PUSH sockets, one per `Channel`, so that
a heartbeat never queues behind blocks. Messages are one-way, and a reply uses the other side's PUSH
socket. Delivery is at most once and in order within a channel. Messages are lost when a queue is
full or a connection breaks, which Raft tolerates. ROUTER and DEALER sockets are not used: their
reply routing would add an unnecessary frame to each message, and a remote peer can crash the ROUTER
of libzmq 4.3.5 by claiming a routing id that libzmq's counter later reaches.

CURVE encryption is always on, with the keys of the members passed to `set_peers`. A message's
sender is the User-Id that `node.peers.zap` attached to its connection. An unusable peer address is
reported and retried, and never stops the node.
"""

import asyncio
import math
import socket
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType
from typing import Final

import zmq

from bitnexus.consensus.messages import MemberId
from bitnexus.node.config import split_address
from bitnexus.node.keys.identity import Identity, curve_public_z85
from bitnexus.node.member.channel import Channel
from bitnexus.node.peers.link import HANDSHAKE_MS, Link, LinkSettings
from bitnexus.node.peers.refusals import RECENT_S, Refusals
from bitnexus.node.peers.resolver import PeerAddress, ResolveFunction, Resolver, look_up
from bitnexus.node.peers.zap import ZAP_DOMAIN, ZAP_ENDPOINT, ZapAuthenticator, user_id
from bitnexus.node.system.aio.failure_guard import FailureGuard
from bitnexus.node.system.aio.zmq_loop import Monitor, Reader, SocketHub, cause_of
from bitnexus.node.system.listen_address import supported_host
from bitnexus.node.system.log import get_logger

_log = get_logger("node")
CLUSTER_ID_BYTES: Final = 32
"""The size of the cluster id prefix. It shares the payload's frame, as each frame is encrypted."""
MAX_PAYLOAD_BYTES: Final = 4 * 1024 * 1024
"""The size limit of one message's payload."""
_CURVE_OVERHEAD_BYTES: Final = 33
"""The overhead of a CURVE MESSAGE: name 8, nonce 8, authenticator 16, flags 1 (RFC 26)."""
_MAX_FRAME_BYTES: Final = CLUSTER_ID_BYTES + MAX_PAYLOAD_BYTES + _CURVE_OVERHEAD_BYTES
_RECEIVE_HIGH_WATER_MARK: Final = 64
"""The messages buffered per connection before TCP applies backpressure."""
_BACKLOG: Final = 512
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
"""A plain int, because `&` on enum flags runs slow Python code."""
_REFUSALS: Final = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL


class TransportError(Exception):
    """The node cannot listen on its peer address."""


_CHANNEL_SETTINGS: Final = {
    Channel.CONTROL: LinkSettings(high_water_mark=256, heartbeat_ms=1_000),
    # A ping queues behind earlier blocks, which can take seconds on a slow network.
    Channel.BULK: LinkSettings(high_water_mark=64, heartbeat_ms=15_000),
}
_OUTAGE_S: Final = 8.0
"""After a control outage of this length, TCP has backed off, so the bulk link reconnects too."""


@dataclass(slots=True)
class TransportCounters:
    """The transport's counters since startup. Byte counts include only payloads."""

    sent: int = 0
    sent_bytes: int = 0
    received: int = 0
    received_bytes: int = 0
    dropped_full: int = 0
    """Messages not sent because the channel's queue was full."""
    dropped_disconnected: int = 0
    """Messages not sent because the channel was disconnected."""
    dropped_unknown: int = 0
    """Messages not sent because the recipient is not a peer."""
    refused_keys: int = 0
    """Connections rejected because the client's key is not a peer's key."""
    refused_handshakes: int = 0
    """Failed handshakes: no CURVE, the wrong server key, or a timeout."""
    refused_senders: int = 0
    """Messages dropped because their sender is no longer a peer."""
    wrong_cluster: int = 0
    """Messages dropped because their cluster id is wrong or missing."""
    malformed: int = 0
    """Messages dropped because they had more than one frame."""
    connects: int = 0
    """Connections established to peers, counted per channel."""
    disconnects: int = 0
    """Connections to peers lost, counted per channel."""
    unusable: int = 0
    """Connection attempts that failed locally: unknown host, no socket, or an invalid address."""


@dataclass(slots=True)
class _Peer:
    """An address of a peer and the links to it."""

    address: str
    route: PeerAddress = field(init=False)
    links: dict[Channel, Link] = field(init=False)
    is_logged: bool = False
    """True if `peer_unusable` has been logged since the last connection."""
    outage_since_s: float | None = None
    """The time at which the control connection broke, if the bulk connection has outlasted it."""

    @property
    def connected(self) -> bool:
        return all(link.connected for link in self.links.values())

    @property
    def error(self) -> str | None:
        """The local error that prevents a connection attempt, or None."""
        if self.connected:
            return None
        found = (self.route.error, *(link.error for link in self.links.values()))
        return next((cause for cause in found if cause is not None), None)

    def open(self) -> None:
        self.route.open()
        self.follow()

    def follow(self) -> None:
        for link in self.links.values():
            link.follow()

    def close(self) -> None:
        self.route.close()
        for link in self.links.values():
            link.close()


class Transport:
    """Exchanges messages with the peers of one member. Use it from one asyncio loop only.

    Only `send` may also be called from another thread.

    Callbacks are synchronous and run on the loop. The first exception in a callback or in the
    transport is passed to `on_failure`, and no more messages are delivered.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        cluster_id: bytes,
        bind: str,
        on_message: Callable[[MemberId, bytes], None],
        on_disconnect: Callable[[MemberId], None],
        on_failure: Callable[[BaseException], None],
        on_connect: Callable[[MemberId], None] | None = None,
        hello: Callable[[MemberId], bytes] | None = None,
        look_up: ResolveFunction = look_up,
    ) -> None:
        """Create a stopped transport; `start` opens the sockets.

        Args:
            identity: this member's keys.
            cluster_id: the 32-byte id that prefixes every message.
            bind: the "host:port" to listen on. Port 0 selects a free port; see `address`.
            on_message: receives each message from a peer.
            on_disconnect: called when the control connection to a peer breaks, for example because
                its process died. It is not called when this side closes a connection.
            on_failure: receives the exception that must stop the node.
            on_connect: called each time both channels to a peer become connected.
            hello: returns the payload to send first on each new connection to a peer.
            look_up: resolves a host name. It runs on a thread and may block.
        """
        assert len(cluster_id) == CLUSTER_ID_BYTES
        self.counters = TransportCounters()
        self._identity = identity
        self._cluster_id = cluster_id
        self._bind = bind
        self._on_message = on_message
        self._on_disconnect = on_disconnect
        self._on_connect = on_connect
        self._hello = hello
        self._look_up = look_up
        self._guard = FailureGuard(on_failure)
        self._authenticator = ZapAuthenticator()
        self._refused_key_s = -math.inf
        self._addresses: dict[MemberId, str] = {}
        self._former_addresses: Mapping[MemberId, Collection[str]] = {}
        self._members: dict[str, MemberId] = {}  # by User-Id
        self._peers: dict[MemberId, _Peer] = {}
        self._former: dict[MemberId, list[_Peer]] = {}
        """The previous addresses of moved peers, used until the new address connects."""
        self._hub: SocketHub | None = None
        self._pull: zmq.Socket[bytes] | None = None
        self._sockets = ExitStack()

    @property
    def address(self) -> str:
        """The "host:port" on which the started transport listens."""
        assert self._pull is not None, "not started"
        return self._pull.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://")

    @property
    def connected(self) -> frozenset[MemberId]:
        """The peers to which both channels are connected."""
        return frozenset(member for member, peer in self._places() if peer.connected)

    @property
    def refusals(self) -> Refusals:
        """The refusals of keys in the last `RECENT_S`, except by peers that are connected now."""
        since_s = time.monotonic() - RECENT_S
        refusing = frozenset(
            member
            for member, peer in self._places()
            if peer.links[Channel.CONTROL].refused_s > since_s
        )
        return Refusals(refusing - self.connected, has_unknown_key=self._refused_key_s > since_s)

    @property
    def unusable(self) -> dict[MemberId, str]:
        """An error message for each peer that is unreachable because of a local error.

        A peer that is merely down is not included.
        """
        causes = {member: peer.error for member, peer in self._peers.items()}
        return {
            member: f"cannot connect to peer {self._peers[member].address}: {cause}"
            for member, cause in causes.items()
            if cause is not None
        }

    def set_peers(
        self,
        peers: Mapping[MemberId, str],
        former: Mapping[MemberId, Collection[str]] = MappingProxyType({}),
    ) -> None:
        """Set the peers and their "host:port" addresses, and update the connections to match.

        Messages from a removed peer are dropped, although its incoming connection stays open. A
        moved peer is also tried at its `former` addresses until the new address connects, because
        it may not have moved yet or the new address may be wrong. Before `start`, the peers are
        only recorded. An invalid address only adds its peer to `unusable`. Raises `IdentityError`
        if an id is not an Ed25519 key.
        """
        assert self._identity.public_key not in peers, "a member cannot be its own peer"
        self._authenticator.admit_only(peers)
        self._members = {user_id(member): member for member in peers}
        self._addresses, self._former_addresses = dict(peers), former
        if self._hub is not None:
            self._connect(self._hub)

    async def start(self) -> None:
        """Listen and connect to the peers. Raises `TransportError` if it cannot listen."""
        assert self._hub is None, "already started"
        host, port, family = await _resolve(self._bind)
        async with AsyncExitStack() as undo:
            undo.push_async_callback(self.close)
            hub = SocketHub(asyncio.get_running_loop(), self._guard)
            self._hub = hub
            self._resolver = Resolver(hub, self._look_up)
            self._open_zap(hub)
            self._open_pull(hub, host, port, ipv6=family == socket.AF_INET6)
            self._connect(hub)
            undo.pop_all()

    async def close(self) -> None:
        """Close all connections and discard queued messages. Safe to call more than once."""
        hub, self._hub, self._pull = self._hub, None, None
        for _, peer in self._places():
            peer.close()
        self._peers.clear()
        self._former.clear()
        self._sockets.close()
        if hub is not None:
            await asyncio.to_thread(hub.context.term)  # waits for libzmq's threads

    def send(self, member: MemberId, channel: Channel, payload: bytes) -> bool:
        """Queue a message of at most `MAX_PAYLOAD_BYTES` without blocking.

        Returns False and counts the drop if the peer is unknown or disconnected, or the queue is
        full.
        """
        assert len(payload) <= MAX_PAYLOAD_BYTES, "the payload exceeds the peer's frame limit"
        peer = self._peers.get(member)
        if peer is None:
            self.counters.dropped_unknown += 1
            return False
        link = peer.links[channel]
        if not link.connected:
            found = (place.links[channel] for place in self._former.get(member, ()))
            link = next((one for one in found if one.connected), link)
        if link.send(self._cluster_id + payload):
            self.counters.sent += 1
            self.counters.sent_bytes += len(payload)
            return True
        if link.connected:
            self.counters.dropped_full += 1
        else:
            self.counters.dropped_disconnected += 1
        return False

    def _open_zap(self, hub: SocketHub) -> None:
        zap = hub.socket(zmq.REP)
        self._sockets.callback(zap.close)
        zap.bind(ZAP_ENDPOINT)
        self._sockets.callback(Reader(hub, zap, partial(self._answer_zap, zap)).close)

    def _answer_zap(self, zap: zmq.Socket[bytes]) -> bool:
        try:
            request = zap.recv_multipart(zmq.DONTWAIT)
        except zmq.Again:
            return False
        answer = self._authenticator.answer(request)
        if not answer.admitted:
            self.counters.refused_keys += 1
            self._refused_key_s = time.monotonic()
        zap.send_multipart(answer, zmq.DONTWAIT)
        return True

    def _open_pull(self, hub: SocketHub, host: str, port: int, *, ipv6: bool) -> None:
        pull = hub.socket(zmq.PULL)
        self._sockets.callback(pull.close)
        pull.setsockopt(zmq.CURVE_SERVER, 1)
        pull.setsockopt(zmq.CURVE_SECRETKEY, self._identity.curve_secret_z85)
        pull.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
        pull.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)  # otherwise any client is accepted
        pull.setsockopt(zmq.MAXMSGSIZE, _MAX_FRAME_BYTES)
        pull.setsockopt(zmq.RCVHWM, _RECEIVE_HIGH_WATER_MARK)
        pull.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
        pull.setsockopt(zmq.BACKLOG, _BACKLOG)
        pull.setsockopt(zmq.IPV6, ipv6)
        self._sockets.callback(Monitor(hub, pull, _REFUSALS, self._on_refusal).close)
        try:
            pull.bind(f"tcp://[{host}]:{port}" if ipv6 else f"tcp://{host}:{port}")
        except zmq.ZMQError as error:
            raise TransportError(
                f"cannot listen for peers on {self._bind}: {cause_of(error)}"
            ) from error
        self._sockets.callback(Reader(hub, pull, partial(self._receive, pull)).close)
        self._pull = pull

    def _on_refusal(self, _event: int) -> None:
        self.counters.refused_handshakes += 1

    def _receive(self, pull: zmq.Socket[bytes]) -> bool:
        """Receive one message, dropping it if invalid. Return False if no more are queued."""
        try:
            frame = pull.recv(zmq.DONTWAIT, copy=False)
        except zmq.Again:
            return False
        if frame.more:
            self.counters.malformed += 1
            _skip_rest(pull)
            return True
        member = self._members.get(str(frame.get("User-Id")))
        raw = frame.bytes
        if member is None:
            self.counters.refused_senders += 1
        elif not raw.startswith(self._cluster_id):
            self.counters.wrong_cluster += 1
        else:
            self.counters.received += 1
            self.counters.received_bytes += len(raw) - CLUSTER_ID_BYTES
            self._on_message(member, raw[CLUSTER_ID_BYTES:])
        # Usually no more messages are waiting, and polling is faster than catching zmq.Again.
        return not pull.closed and bool(int(pull.getsockopt(_EVENTS)) & _POLLIN)

    def _places(self) -> list[tuple[MemberId, _Peer]]:
        """Return every (member, address) pair in use, including previous addresses."""
        former = [(member, peer) for member, peers in self._former.items() for peer in peers]
        return [*self._peers.items(), *former]

    def _connect(self, hub: SocketHub) -> None:
        """Open and close connections to match the configured addresses."""
        open_places = {(member, peer.address): peer for member, peer in self._places()}
        new: list[_Peer] = []

        def take(member: MemberId, address: str) -> _Peer:
            peer = open_places.pop((member, address), None)
            if peer is None:
                peer = self._peer(hub, member, address)
                new.append(peer)
            return peer

        self._peers = {member: take(member, one) for member, one in self._addresses.items()}
        self._former = {
            member: [take(member, address) for address in addresses]
            for member, addresses in self._former_addresses.items()
            if not self._peers[member].connected
        }
        for peer in open_places.values():
            peer.close()
        for peer in new:
            peer.open()

    def _peer(self, hub: SocketHub, member: MemberId, address: str) -> _Peer:
        peer = _Peer(address)
        on_error = partial(self._on_error, peer)
        peer.route = PeerAddress(
            hub, self._resolver, address, on_endpoints=peer.follow, on_error=on_error
        )
        hello = self._hello
        peer.links = {
            channel: Link(
                hub,
                settings=settings,
                route=peer.route,
                server_key=curve_public_z85(member),
                identity=self._identity,
                on_change=partial(self._on_change, member, peer, channel),
                on_error=on_error,
                hello=None if hello is None else lambda: self._cluster_id + hello(member),
            )
            for channel, settings in _CHANNEL_SETTINGS.items()
        }
        return peer

    def _on_error(self, peer: _Peer, cause: str) -> None:
        self.counters.unusable += 1
        if not peer.connected and not peer.is_logged:
            peer.is_logged = True
            _log.warning("peer_unusable", address=peer.address, cause=cause)

    def _on_change(self, member: MemberId, peer: _Peer, channel: Channel, link: Link) -> None:
        bulk, outage_since_s = peer.links[Channel.BULK], peer.outage_since_s
        peer.outage_since_s = time.monotonic() if bulk.connected and not link.connected else None
        if not link.connected:
            self.counters.disconnects += 1
            if channel is Channel.CONTROL:
                self._on_disconnect(member)
            return
        self.counters.connects += 1
        if outage_since_s is not None and time.monotonic() - outage_since_s >= _OUTAGE_S:
            bulk.reconnect()
        if peer.connected:
            peer.is_logged = False
            if peer is self._peers[member]:
                for left in self._former.pop(member, ()):
                    left.close()
            if self._on_connect is not None:
                self._on_connect(member)


def _skip_rest(pull: zmq.Socket[bytes]) -> None:
    while pull.getsockopt(zmq.RCVMORE):
        pull.recv(zmq.DONTWAIT)


async def _resolve(bind: str) -> tuple[str, int, int]:
    """Resolve "host:port" to a numeric host, port and family, as libzmq binds only to those."""
    try:
        host, port = split_address(bind, least_port=0)
        host = supported_host(host)
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, ValueError) as error:
        raise TransportError(f"cannot listen for peers on {bind}: {cause_of(error)}") from error
    family, _kind, _protocol, _name, address = found[0]
    return str(address[0]), port, family
