"""Bursts of expensive requests: event-loop iterations stay short, and other clients are served.

Work is counted instead of timed. Each unit takes one millisecond on the scheduler's clock.
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.system.limits.fair_scheduling import TURN_S
from tests.node.api_fixture import TRANSACTIONS
from tests.node.http_line import iterate_until, submit

pytestmark = pytest.mark.asyncio

PIECE_S = 0.001
PER_TURN = round(TURN_S / PIECE_S)
CLIENTS = 40
ROWS = 300
PAGE = f"{TRANSACTIONS}/alice?limit={ROWS}"
BUSY, OTHER = "127.0.0.2", "127.0.0.3"


class Meter:
    """Counts the event-loop iterations, and the calls to the node in each."""

    def __init__(self, stage, monkeypatch):
        self.api = stage.server.service.api
        self.now_s = 0.0
        self.turn = 0
        self.work = Counter()
        monkeypatch.setattr(self.api.fair, "_clock", self._clock)
        for name in ("select", "status"):
            self._count(stage.node, name, monkeypatch)

    def _clock(self):
        self.now_s += PIECE_S
        return self.now_s

    def _count(self, node, name, monkeypatch):
        called = getattr(node, name)

        def count(*arguments, **options):
            self.work[self.turn] += 1
            return called(*arguments, **options)

        monkeypatch.setattr(node, name, count)

    async def run(self):
        while True:
            await asyncio.sleep(0)
            self.turn += 1

    @property
    def max_per_iteration(self):
        return max(self.work.values())


@pytest.fixture
def meter(stage, monkeypatch):
    raw = [
        encode_transaction(
            transaction_id=number.to_bytes(6, "big") + b"\x70\0\x80" + bytes(7),
            user_id="alice",
            kind="deposit",
            payload=number,
        )
        for number in range(ROWS)
    ]
    stage.node.seal(raw)
    return Meter(stage, monkeypatch)


@asynccontextmanager
async def clients(stage, meter, target, requests=1):
    """Return clients of one address that have sent their requests simultaneously."""
    running = asyncio.create_task(meter.run())
    lines = [
        await asyncio.open_connection(stage.server.host, stage.server.port, local_addr=(BUSY, 0))
        for _ in range(CLIENTS)
    ]
    for _, writer in lines:
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode() * requests)
    try:
        yield [reader for reader, _ in lines]
    finally:
        for _, writer in lines:
            writer.transport.abort()
        running.cancel()


async def ask(stage, request):
    """Send one request from an otherwise unused address."""
    reader, writer = await asyncio.open_connection(
        stage.server.host, stage.server.port, local_addr=(OTHER, 0)
    )
    writer.write(request)
    status = await reader.readline()
    writer.transport.abort()
    return status


def get(target):
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


async def test_pages_for_many_clients_are_built_in_short_iterations(stage, meter):
    async with clients(stage, meter, PAGE) as readers:
        for reader in readers:
            assert b"HTTP/1.1 200 OK\r\n" == await reader.readline()
    # The first piece of each page has a slot instead.
    assert PER_TURN + 4 >= meter.max_per_iteration


@pytest.mark.parametrize("is_read", [True, False])
async def test_others_do_not_wait_for_the_pages_of_one_source(stage, meter, is_read):
    async with clients(stage, meter, PAGE) as readers:
        await iterate_until(lambda: meter.api.pages.waiting > CLIENTS // 2)
        if not is_read:
            for reader in readers:
                reader._transport.pause_reading()
        waiting = meter.api.pages.waiting
        assert b"HTTP/1.1 201 Created\r\n" == await ask(stage, submit())
        assert b"HTTP/1.1 200 OK\r\n" == await ask(stage, get(PAGE))
        assert waiting // 2 < meter.api.pages.waiting


async def test_others_do_not_wait_for_refused_requests_of_one_source(stage, meter):
    async with clients(stage, meter, "/api/v1/nothing", requests=50):
        counts = meter.api.counts
        await iterate_until(lambda: counts.get(404, 0) > CLIENTS)
        assert b"HTTP/1.1 201 Created\r\n" == await ask(stage, submit())
        assert b"HTTP/1.1 200 OK\r\n" == await ask(stage, get("/api/v1/cluster"))
        assert CLIENTS * 25 > counts[404]


async def test_pipelined_requests_are_handled_in_short_iterations(stage, meter):
    async with clients(stage, meter, "/api/v1/cluster", requests=5) as readers:
        for reader in readers:
            for _ in range(5):
                await reader.readuntil(b'"alarms"')
    assert CLIENTS * 5 == meter.work.total()
    assert PER_TURN + 1 >= meter.max_per_iteration


async def test_page_that_is_not_scheduled_in_time_is_refused_and_counted(stage, meter):
    async with AsyncExitStack() as taken:
        while meter.api.pages._free:
            await taken.enter_async_context(meter.api.pages.take("others"))
        answer = await stage.get(f"{TRANSACTIONS}/alice", timeout_ms="1")
    assert 503 == answer.status_code
    assert int(answer.headers["retry-after"]) in range(1, 4)
    assert "bitnexus_http_pages_refused_total 1.0" in (await stage.get("/metrics")).text
