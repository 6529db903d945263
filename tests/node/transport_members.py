"""Helpers for transport tests: members, a raw client, an unreliable relay and a resolver."""

import asyncio
import socket
import struct
import threading
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import zmq
from nacl.signing import SigningKey

from bitnexus.node.keys.identity import Identity
from bitnexus.node.member.channel import Channel
from bitnexus.node.peers.resolver import look_up
from bitnexus.node.peers.transport import Transport
from tests.stream_server import stream_server

CLUSTER = bytes(range(32))
DEADLINE_S = 10.0
NOWHERE = "127.0.0.1:1"
"""An address without a listener. The system never assigns port 1."""


async def soon(awaitable):
    """Await with a deadline."""
    return await asyncio.wait_for(awaitable, DEADLINE_S)


async def turn():
    """Run one event-loop iteration."""
    loop = asyncio.get_running_loop()
    gone_round = loop.create_future()
    loop.call_soon(gone_round.set_result, None)
    await gone_round


def open_descriptors():
    """Every file descriptor of this process, with its target, because numbers are reused.

    Compare with `<=`, because the garbage collector can close the descriptors of earlier tests.
    """
    descriptors = set()
    for path in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the listing's own descriptor is already closed
            descriptors.add((path.name, path.readlink()))
    return descriptors


class Member:
    """A transport and the events that it reported."""

    def __init__(self, *, identity=None, cluster_id=CLUSTER, bind="127.0.0.1:0", look_up=look_up):
        self.identity = Identity.of(SigningKey.generate()) if identity is None else identity
        self.id = self.identity.public_key
        self.inbox = asyncio.Queue()
        self.ups = asyncio.Queue()
        self.downs = asyncio.Queue()
        self.failures = asyncio.Queue()
        self.transport = Transport(
            identity=self.identity,
            cluster_id=cluster_id,
            bind=bind,
            on_message=self.on_message,
            on_disconnect=self.downs.put_nowait,
            on_failure=self.failures.put_nowait,
            on_connect=self.ups.put_nowait,
            look_up=look_up,
        )

    def on_message(self, member, payload):
        self.inbox.put_nowait((member, payload))

    @property
    def address(self):
        """The address that the transport listens on."""
        return self.transport.address

    def meet(self, *others):
        """Make these its peers."""
        self.transport.set_peers({other.id: other.address for other in others})

    def nothing_failed(self):
        """Raise any transport failure that the test has not consumed."""
        if not self.failures.empty():
            raise self.failures.get_nowait()

    def send(self, other, payload, channel=Channel.CONTROL):
        return self.transport.send(other.id, channel, payload)


class Members(AsyncExitStack):
    """Opens members, and at the end closes them and checks that none has failed."""

    async def open(self, *, identity=None, cluster_id=CLUSTER, bind="127.0.0.1:0", look_up=look_up):
        """Start a member that has no peers yet."""
        member = Member(identity=identity, cluster_id=cluster_id, bind=bind, look_up=look_up)
        await member.transport.start()
        self.callback(member.nothing_failed)
        self.push_async_callback(member.transport.close)
        return member

    async def pair(self):
        """Start two members that are connected to each other."""
        first, second = await self.open(), await self.open()
        first.meet(second)
        second.meet(first)
        assert second.id == await soon(first.ups.get())
        assert first.id == await soon(second.ups.get())
        return first, second


class FakeResolver:
    """A fake resolver whose results and hangs the test controls."""

    def __init__(self):
        self.answers = {}
        self.asked = []
        """Each looked-up name with the time of the lookup in seconds."""
        self.threads = []
        self._held = {}

    def hold(self, *names):
        """Block lookups of these names."""
        self._held.update((name, threading.Event()) for name in names)

    def release(self):
        """Unblock all lookups."""
        held, self._held = self._held, {}
        for gate in held.values():
            gate.set()

    def times_asked(self, name):
        """Return the number of lookups of `name`."""
        return [asked for asked, _ in self.asked].count(name)

    def close(self):
        """Unblock and join all lookup threads."""
        self.release()
        for thread in self.threads:
            thread.join(DEADLINE_S)

    def __call__(self, host, _port):
        """Resolve `host` in the calling thread."""
        self.threads.append(threading.current_thread())
        self.asked.append((host, time.monotonic()))
        gate = self._held.get(host)
        if gate is not None and not gate.wait(DEADLINE_S):
            raise socket.gaierror(socket.EAI_AGAIN, "nobody let this look-up go")
        if host not in self.answers:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return self.answers[host]


class RawClient:
    """A ZeroMQ socket that is not a member, with a monitor for its connection events."""

    def __init__(self, kind=zmq.PUSH):
        self.context = zmq.Context()
        self.socket = self.context.socket(kind)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.monitor = self.socket.get_monitor_socket()

    def use_curve(self, identity, server):
        """Speak CURVE: as `identity`, to `server`."""
        self.socket.setsockopt(zmq.CURVE_PUBLICKEY, identity.curve_public_z85)
        self.socket.setsockopt(zmq.CURVE_SECRETKEY, identity.curve_secret_z85)
        self.socket.setsockopt(zmq.CURVE_SERVERKEY, server.curve_public_z85)

    def connect(self, address):
        self.socket.connect(f"tcp://{address}")

    async def event(self, *wanted):
        """Wait for one of these events."""
        await asyncio.to_thread(self._event, wanted)

    def _event(self, wanted):
        while True:
            assert self.monitor.poll(int(DEADLINE_S * 1_000)), f"none of {wanted} came"
            frame, _address = self.monitor.recv_multipart()
            if zmq.Event(struct.unpack("=HI", frame)[0]) in wanted:
                return

    def close(self):
        self.socket.disable_monitor()
        self.monitor.close()
        self.socket.close()
        self.context.term()


class Connection:
    """One connection through a `Relay`."""

    def __init__(self, *writers):
        self._writers = writers
        self.carried_bytes = 0

    def cut(self):
        """Abort the connection, like a router that has lost its state."""
        for writer in self._writers:
            writer.transport.abort()


class Relay:
    """A network between two members, whose connections can be cut or can all fall silent."""

    def __init__(self, target, *, round_trip_s=0.0):
        self._delay_s = round_trip_s / 2
        self._host, self._port = target.split(":")
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._pumps = set()
        self.connections = []
        self.address = ""

    async def __aenter__(self):
        self._serving = stream_server(self._accept)
        self._server = await self._serving.__aenter__()
        host, port = self._server.sockets[0].getsockname()
        self.address = f"{host}:{port}"
        return self

    async def __aexit__(self, *error):
        await self._serving.__aexit__(*error)
        self._flowing.set()
        for connection in self.connections:
            connection.cut()
        await asyncio.gather(*self._pumps)

    def fall_silent(self):
        """Stop forwarding data without closing any connection."""
        self._flowing.clear()

    async def _accept(self, reader, writer):
        far_reader, far_writer = await asyncio.open_connection(self._host, int(self._port))
        if not self._server.is_serving():
            far_writer.close()
            return
        connection = Connection(writer, far_writer)
        self.connections.append(connection)
        for source, sink in ((reader, far_writer), (far_reader, writer)):
            self._pumps.add(asyncio.create_task(self._pump(connection, source, sink)))

    async def _pump(self, connection, source, sink):
        with suppress(ConnectionError):
            while data := await source.read(65_536):
                await self._flowing.wait()
                connection.carried_bytes += len(data)
                if self._delay_s:
                    asyncio.get_running_loop().call_later(self._delay_s, _deliver, sink, data)
                else:
                    sink.write(data)
                await sink.drain()
        connection.cut()


def _deliver(sink, data):
    if not sink.is_closing():
        sink.write(data)


def unknown_member():
    """Return the id of a member that does not exist."""
    return Identity.of(SigningKey.generate()).public_key


async def only_message_is_from(receiver, sender):
    """Send a valid message, and assert that the receiver got no other message."""
    assert sender.send(receiver, b"legitimate")
    assert (sender.id, b"legitimate") == await soon(receiver.inbox.get())
    assert receiver.inbox.empty()
