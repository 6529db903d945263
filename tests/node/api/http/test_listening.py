"""The acceptor takes the whole backlog at once, and retries when descriptors run out."""

import asyncio
import os
import resource
import socket
from contextlib import ExitStack

import uvloop

from bitnexus.node.api.http.listener import Acceptor, listen

BURST = 100


class Arrivals:
    """A listener with an acceptor, its clients, and the accepted connections."""

    def __init__(self, stack):
        self._stack = stack
        self.count = 0
        self._listener = listen("HTTP", "127.0.0.1", 0)
        stack.callback(Acceptor(self._listener, self._arrive).close)

    def _arrive(self, _address):
        self.count += 1
        return asyncio.Protocol()

    def connect(self, clients):
        """Connect clients within one iteration, so that they queue in the listen backlog."""
        for _ in range(clients):
            client = socket.create_connection(self._listener.getsockname())
            self._stack.callback(client.close)

    async def iterations_until(self, count):
        """Return the number of event-loop iterations until that many clients are accepted."""
        turns = 0
        while self.count < count:
            await asyncio.sleep(0)
            turns += 1
        return turns


async def iterations_for_a_burst():
    """Return the number of event-loop iterations that it takes to accept a burst of clients."""
    with ExitStack() as stack:
        arrivals = Arrivals(stack)
        arrivals.connect(BURST)
        return await arrivals.iterations_until(BURST)


def test_whole_backlog_is_accepted_at_once():
    """A uvloop server accepts one client per iteration, and busy iterations take tens of ms."""
    assert uvloop.run(iterations_for_a_burst()) < BURST / 10


def test_flood_of_connections_is_accepted_in_batches(monkeypatch):
    """Thousands of simultaneous connections must not delay heartbeats."""
    monkeypatch.setattr("bitnexus.node.api.http.listener._AT_ONCE", 5)
    assert uvloop.run(iterations_for_a_burst()) >= BURST / 5


def test_connection_accepted_at_close_reaches_its_protocol():
    """The socket is accepted but not yet registered, so its protocol must close it."""

    class Ending(asyncio.Protocol):
        def connection_made(self, transport):
            transport.close()

    async def end():
        loop = asyncio.get_running_loop()
        listener = listen("HTTP", "127.0.0.1", 0)
        acceptor = Acceptor(listener, lambda _address: Ending())
        with socket.create_connection(listener.getsockname()) as client:
            acceptor._accept()
            acceptor.close()
            await acceptor.wait_closed()
            client.setblocking(False)
            return await asyncio.wait_for(loop.sock_recv(client, 1), 5)

    assert b"" == uvloop.run(end())


def test_accept_is_retried_when_descriptors_run_out():
    """The event loop does not spin in the meantime, and no waiting client is lost."""

    async def shortage():
        with ExitStack() as stack:
            faults = []
            asyncio.get_running_loop().set_exception_handler(lambda _, fault: faults.append(fault))
            arrivals = Arrivals(stack)
            arrivals.connect(1)
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            next_descriptor = os.dup(0)
            os.close(next_descriptor)
            resource.setrlimit(resource.RLIMIT_NOFILE, (next_descriptor, limits[1]))
            try:
                for _ in range(10):
                    await asyncio.sleep(0)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            assert (0, []) == (arrivals.count, faults)
            await arrivals.iterations_until(1)

    uvloop.run(shortage())
