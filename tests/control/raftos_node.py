"""One raftos node whose datagram transport and disk the test controls.

Its `Node`, `State`, roles, log, storage and `UDPProtocol` run unchanged. Only the transport below
the protocol is replaced, so that messages can travel over the simulator's network or ZeroMQ.
"""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock


class Wire:
    """The datagram transport that raftos sees."""

    def __init__(self, carry):
        self._carry = carry
        self._closed = False

    def sendto(self, data, destination):
        """Send a datagram, unless the transport is closed."""
        if not self._closed:
            self._carry(destination, data)

    def is_closing(self):
        return self._closed

    def close(self):
        self._closed = True


class RaftosNode:
    """One raftos process, running in the current event loop."""

    def __init__(self, raftos, *, address, others, folder, carry):
        """Load the node from disk. `carry` receives each datagram with its destination.

        Raises ValueError if raftos cannot read its own log.
        """
        loop = asyncio.get_running_loop()
        raftos.config.log_path = str(folder)
        # raftos stores the leader in a class attribute, because it expects one node per process.
        own_state = type("State", (raftos.State,), {})
        with mock.patch.object(raftos.server, "State", own_state):
            self._node = raftos.server.Node(address=address, loop=loop)
        self._nodes = raftos.server.Node.nodes
        self._node.cluster = others  # raftos would use a set, whose order varies
        self._protocol = raftos.network.UDPProtocol(
            queue=self._node.requests, request_handler=self._node.request_handler, loop=loop
        )
        self._node.transport = Wire(carry)

    @property
    def state(self):
        """The node's `State`, with its storage, log, state machine and current role."""
        return self._node.state

    def start(self):
        """Start the node like `Node.start`, but without a socket."""
        self._protocol.connection_made(self._node.transport)
        self.state.start()

    def receive(self, source, raw):
        """Deliver a datagram, or drop it if the process has stopped."""
        if not self._node.transport.is_closing():
            self._protocol.datagram_received(raw, source)

    async def write(self, name, value):
        """Set a value like `Replicated.set`, and return when raftos reports it as committed."""
        await type(self.state).set_value(name, value)

    def stop(self):
        """Stop the process, including its timers and its datagrams."""
        self._node.stop()
        self._nodes.remove(self._node)


@dataclass(slots=True)
class Disk:
    """A node's directory, of which a power cut keeps only what the kernel has written back.

    raftos never calls fsync, so only write-back makes its files durable.
    """

    folder: Path
    _durable: dict[str, bytes] = field(default_factory=dict)

    def write_back(self):
        """Make the current content of the files durable, as the kernel's write-back does."""
        if self.folder.exists():
            self._durable = {file.name: file.read_bytes() for file in self.folder.iterdir()}

    def heal(self):
        """Do nothing, because this disk has no faults."""

    def cut_power(self):
        """Discard everything that was written since the last write-back."""
        for file in self.folder.iterdir():
            file.unlink()
        for name, content in self._durable.items():
            (self.folder / name).write_bytes(content)


def id_of(address):
    """Return the id that raftos uses for an address."""
    return f"{address[0]}:{address[1]}"
