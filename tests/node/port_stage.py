"""A client port in front of an in-memory node, and raw clients on real sockets."""

import asyncio
import contextlib
import socket
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from nacl.signing import SigningKey

from bitnexus.node.api.zmq_port.limits import PortLimits
from bitnexus.node.api.zmq_port.server import ClientPort
from bitnexus.node.keys.identity import Identity
from bitnexus.node.protocol.client_keys import parse_key
from bitnexus.node.protocol.port_messages import LookUp, decode_answers, encode_requests
from tests.node.curve_client import CurveClient, greeting
from tests.node.fake_ledger import FakeNode
from tests.support.waiting import spin_until

DEADLINE_S = 20.0
IDENTITY = Identity.of(SigningKey(b"i" * 32))


@dataclass
class PortStage:
    """A node, its client port, and the errors that the event loop reported."""

    node: FakeNode
    port: ClientPort
    identity: Identity = IDENTITY
    loop_errors: list[dict[str, Any]] = field(default_factory=list)

    @staticmethod
    def limits(**changed):
        """Return the default limits with the given overrides."""
        return PortLimits(**changed)

    @property
    def endpoint(self):
        """The endpoint that libzmq connects to."""
        return f"tcp://127.0.0.1:{self.port.port}"

    async def at_rest(self):
        """Wait until the port is idle."""
        port = self.port
        await spin_until(lambda: not (port._is_turn_due or port._is_flush_due or port._awake))

    async def heard_frames(self, count):
        """Wait until the port has received `count` frames from its only client."""
        await spin_until(lambda: self._session().frames_taken >= count)

    async def pongs(self, count):
        """Wait until the port has received `count` more frames from its only client."""
        await self.heard_frames(self._session().frames_taken + count)

    async def until_dropped(self, reason, count=1):
        """Wait until connections were dropped for a reason."""
        await spin_until(lambda: self.port.dropped[reason] >= count)

    def _session(self):
        (connection,) = self.port._connections
        return connection._session


@asynccontextmanager
async def port_stage(*, client_keys=(), limits=None):
    """Serve a new node on a client port, and check for leaks and loop errors at the end."""
    node = FakeNode()
    port = ClientPort(
        node,
        host="127.0.0.1",
        port=0,
        identity=IDENTITY,
        client_keys=client_keys,
        limits=limits or PortLimits(stop_s=0.2),
    )
    stage = PortStage(node, port)
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: stage.loop_errors.append(context))
    await port.start()
    try:
        yield stage
    finally:
        await port.stop()
        loop.set_exception_handler(None)
    assert [] == stage.loop_errors
    assert 0 == port.budget.used_bytes
    assert {} == port._connections
    assert not port._by_source
    assert 0 == port.dropped["node_fault"]


class RawClient:
    """A raw TCP connection to the client port, used as an async context manager."""

    def __init__(self, stage, **faults):
        self.stage = stage
        server_key = parse_key(stage.identity.curve_public_z85.decode())
        self.curve = CurveClient(server_key, **faults)
        self._buffer = b""

    async def __aenter__(self):
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self.stage.port.port)
        return self

    async def __aexit__(self, kind, error, trace):
        self.writer.transport.abort()

    def send(self, data):
        """Send bytes without waiting."""
        self.writer.write(data)

    async def push(self, data):
        """Send bytes, and wait briefly if the send buffer is full."""
        self.send(data)
        with contextlib.suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(0.01):
                await self.writer.drain()

    def read_nothing(self):
        """Stop reading, and shrink the socket buffers so that they fill quickly."""
        self.reader._transport.pause_reading()
        own = self.writer.get_extra_info("socket")
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        for connection in self.stage.port._connections:
            its = connection._transport.get_extra_info("socket")
            its.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)

    async def frame(self):
        """Return the next complete raw frame."""
        async with asyncio.timeout(DEADLINE_S):
            head = await self.reader.readexactly(2)
            if head[0] & 2:
                head += await self.reader.readexactly(7)
                return head + await self.reader.readexactly(int.from_bytes(head[1:], "big"))
            return head + await self.reader.readexactly(head[1])

    async def greet(self):
        """Perform the handshake up to, but not including, INITIATE."""
        self.send(greeting())
        async with asyncio.timeout(DEADLINE_S):
            await self.reader.readexactly(64)
        self.send(self.curve.hello())
        self.curve.take_welcome(await self.frame())

    async def shake_hands(self):
        """The whole handshake."""
        await self.greet()
        self.send(self.curve.initiate())
        self.curve.take_ready(await self.frame())
        return self

    def request(self, *requests):
        """Send requests in one message."""
        self.send(self.curve.message(encode_requests(requests)))

    async def answers(self):
        """The next message of the node."""
        ((inner, content),) = self.curve.opened(await self.frame())
        assert 0 == inner
        return decode_answers(content)

    async def answers_to(self, count):
        """Read `count` responses and return them by request number."""
        found = {}
        while len(found) < count:
            found |= {answer.number: answer for answer in await self.answers()}
        return found

    async def ended(self):
        """Wait until the node closes the connection, and return the remaining data."""
        async with asyncio.timeout(DEADLINE_S):
            try:
                return await self.reader.read()
            except ConnectionError:
                return b""

    async def is_served(self):
        """Return whether the port still responds to a PING."""
        self.send(self.curve.message(b"\x04PING\0\0?", inner=2))
        async with asyncio.timeout(DEADLINE_S):
            return self.curve.opened(await self.frame()) == [(2, b"\x04PONG?")]


KEY = IDENTITY.public_key.hex()


def look_up(number):
    """Return a request that gets an immediate response."""
    return LookUp(number, bytes(16), is_linearizable=False, timeout_ms=1_000)
