"""Clients that ask a node for much at one moment.

`python -m bitnexus.cluster.bench.siege_clients ORDER`

A process of its own on uvloop. When all have connected it prints a line, and waits for one. Then
each client sends its requests in one write, and again when all are answered, until the time is
over; or it leaves the answers unread. Reads an `Order` as JSON, prints a `Report`.
"""

from __future__ import annotations

import asyncio
import ssl
import sys
from collections import Counter
from typing import Final
from urllib.parse import urlsplit

import msgspec
import uvloop

from bitnexus.cluster.bench.connection import make_get, split_answer
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import tell

_AT_ONCE: Final = 64
"""Clients that connect at a time: the load is what they ask, not that they come."""
_CONNECT_TIMEOUT_S: Final = 60.0
_MOST_SOURCES: Final = 250


class Order(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    url: str
    """What every request asks for, at a node on 127.0.0.1."""
    clients: int
    requests: int = 1
    """That each client sends at a time."""
    seconds: float
    is_read: bool = True
    """Whether the clients read what they are answered."""
    sources: int = 1
    """Addresses from which the clients come: 127.0.0.2 and those after it."""
    certificate: str = ""
    """Whom to trust, in PEM, where the node speaks TLS."""


class Report(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    answers: dict[int, int]
    """How many answers of each status were read."""
    closed: int
    """Connections that the node closed."""
    slowest_s: float
    """Until all requests of a client were answered, at most."""


class _Client(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(self, load: _Load) -> None:
        self._load = load
        self._data = b""
        self._left = 0
        self._sent_at = 0.0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as of sockets
        self.transport = transport

    def ask(self) -> None:
        self._left = self._load.order.requests
        self._sent_at = self._load.loop.time()
        self.transport.write(self._load.requests)
        if not self._load.order.is_read:
            self.transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        self._data = self._data + data if self._data else data
        while (found := split_answer(self._data)) is not None:
            answer, size = found
            self._data = self._data[size:]
            self._load.answers[answer.status] += 1
            self._left -= 1
        if self._left <= 0:
            now = self._load.loop.time()
            self._load.slowest_s = max(self._load.slowest_s, now - self._sent_at)
            if now < self._load.end:
                self.ask()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's way to call it
        self._load.closed += self._load.is_running


class _Load:
    def __init__(self, order: Order) -> None:
        self.order = order
        self.requests = make_get(order.url) * order.requests
        self.loop = asyncio.get_running_loop()
        self.end = 0.0
        self.is_running = False
        self.answers: Counter[int] = Counter()
        self.closed = 0
        self.slowest_s = 0.0
        self._tls = None
        if order.certificate:
            self._tls = ssl.create_default_context(cafile=order.certificate)

    async def run(self) -> Report:
        """Connect, ask at one moment, and go on for as long as the order says."""
        limit = asyncio.Semaphore(_AT_ONCE)
        async with asyncio.timeout(_CONNECT_TIMEOUT_S), asyncio.TaskGroup() as group:
            connecting = [
                group.create_task(self._connect(number, limit))
                for number in range(self.order.clients)
            ]
        clients = [one.result() for one in connecting]
        if any(client.transport.is_closing() for client in clients):
            raise BenchError("the node closed some of the connections before they were used")
        await _wait_for_start()
        self.is_running = True
        self.end = self.loop.time() + self.order.seconds
        for client in clients:
            client.ask()
        await asyncio.sleep(self.order.seconds)
        self.is_running = False
        for client in clients:
            client.transport.abort()
        return Report(answers=dict(self.answers), closed=self.closed, slowest_s=self.slowest_s)

    async def _connect(self, number: int, limit: asyncio.Semaphore) -> _Client:
        place = urlsplit(self.order.url)
        assert place.hostname is not None
        assert place.port is not None
        source = f"127.0.0.{2 + number % min(self.order.sources, _MOST_SOURCES)}"
        async with limit:
            _, client = await self.loop.create_connection(
                lambda: _Client(self),
                place.hostname,
                place.port,
                ssl=self._tls,
                local_addr=(source, 0),
            )
        return client


async def _wait_for_start() -> None:
    """Say that all are connected, and return once the load shall begin."""
    tell("connected")
    await asyncio.to_thread(sys.stdin.readline)


async def _run(order: Order) -> Report:
    return await _Load(order).run()


def main() -> None:
    order = msgspec.json.decode(sys.argv[1], type=Order)
    tell(uvloop.run(_run(order)))


if __name__ == "__main__":
    main()
