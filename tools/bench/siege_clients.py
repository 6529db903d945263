"""Floods a node with concurrent requests: `python -m tools.bench.siege_clients SPEC`.

It takes a `LoadSpec` as JSON and prints a `Report`. Once all clients are connected, it prints a
line and waits for a line on stdin. Each client then pipelines its requests in one write, and
repeats this after reading all responses, or never reads them.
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

from bitnexus.cluster.bench.connection import make_get, split_response
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import print_json

_AT_ONCE: Final = 64
"""Limits concurrent connection attempts, because the test measures requests and not connecting."""
_CONNECT_TIMEOUT_S: Final = 60.0
_MAX_SOURCES: Final = 250


class LoadSpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    url: str
    """The URL of every request. The node must be on 127.0.0.1."""
    clients: int
    requests: int = 1
    """Requests that each client pipelines at a time."""
    seconds: float
    is_read: bool = True
    """True if the clients read the responses."""
    sources: int = 1
    """Number of source addresses, starting at 127.0.0.2."""
    certificate: str = ""
    """Path of the PEM certificate to trust, if the node uses TLS."""


class Report(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    responses: dict[int, int]
    """Number of responses read, by status code."""
    closed: int
    """Connections that the node closed."""
    slowest_s: float
    """The longest time that a client waited for all responses to one write."""


class _Client(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(self, load: _Load) -> None:
        self._load = load
        self._data = b""
        self._left = 0
        self._sent_at = 0.0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # always a socket
        self.transport = transport

    def ask(self) -> None:
        self._left = self._load.spec.requests
        self._sent_at = self._load.loop.time()
        self.transport.write(self._load.requests)
        if not self._load.spec.is_read:
            self.transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        self._data = self._data + data if self._data else data
        while (found := split_response(self._data)) is not None:
            response, size = found
            self._data = self._data[size:]
            self._load.responses[response.status] += 1
            self._left -= 1
        if self._left <= 0:
            now = self._load.loop.time()
            self._load.slowest_s = max(self._load.slowest_s, now - self._sent_at)
            if now < self._load.end:
                self.ask()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature
        self._load.closed += self._load.is_running


class _Load:
    def __init__(self, spec: LoadSpec) -> None:
        self.spec = spec
        self.requests = make_get(spec.url) * spec.requests
        self.loop = asyncio.get_running_loop()
        self.end = 0.0
        self.is_running = False
        self.responses: Counter[int] = Counter()
        self.closed = 0
        self.slowest_s = 0.0
        self._tls = None
        if spec.certificate:
            self._tls = ssl.create_default_context(cafile=spec.certificate)

    async def run(self) -> Report:
        """Connect all clients, start them at the same moment and run for the specified time."""
        limit = asyncio.Semaphore(_AT_ONCE)
        async with asyncio.timeout(_CONNECT_TIMEOUT_S), asyncio.TaskGroup() as group:
            connecting = [
                group.create_task(self._connect(number, limit))
                for number in range(self.spec.clients)
            ]
        clients = [one.result() for one in connecting]
        if any(client.transport.is_closing() for client in clients):
            raise BenchError("the node closed some of the connections before they were used")
        await _wait_for_start()
        self.is_running = True
        self.end = self.loop.time() + self.spec.seconds
        for client in clients:
            client.ask()
        await asyncio.sleep(self.spec.seconds)
        self.is_running = False
        for client in clients:
            client.transport.abort()
        return Report(responses=dict(self.responses), closed=self.closed, slowest_s=self.slowest_s)

    async def _connect(self, number: int, limit: asyncio.Semaphore) -> _Client:
        place = urlsplit(self.spec.url)
        assert place.hostname is not None
        assert place.port is not None
        source = f"127.0.0.{2 + number % min(self.spec.sources, _MAX_SOURCES)}"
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
    """Report that all clients are connected, and wait for the start signal on stdin."""
    print_json("connected")
    await asyncio.to_thread(sys.stdin.readline)


async def _run(spec: LoadSpec) -> Report:
    return await _Load(spec).run()


def main() -> None:
    spec = msgspec.json.decode(sys.argv[1], type=LoadSpec)
    print_json(uvloop.run(_run(spec)))


if __name__ == "__main__":
    main()
