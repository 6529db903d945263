"""At the connection limit, a new connection replaces an idle connection, and no other."""

import asyncio
import ssl
from contextlib import suppress

import pytest
import pytest_asyncio
import uvloop
from structlog.testing import capture_logs

from bitnexus.node.api.http import admission, connection
from tests.node.access_stage import CERTIFICATE, guarded
from tests.node.http_line import HOST, LIVE, Line, iterate_until, submit


@pytest.fixture(autouse=True)
def _no_grace_periods(monkeypatch):
    monkeypatch.setattr(connection, "NEXT_REQUEST_S", 0)
    monkeypatch.setattr(connection, "FIRST_REQUEST_S", 0)
    monkeypatch.setattr(admission, "SEARCH_INTERVAL_S", 60)


@pytest_asyncio.fixture
async def fill(stage):
    """Open a connection from each loopback address, and make their number the limit."""
    lines = []

    async def open_lines(*hosts):
        lines.extend([await Line(stage).open(source=f"127.0.0.{host}") for host in hosts])
        stage.server.service.admitted.limit = len(lines)
        return lines

    yield open_lines
    for line in lines:
        line.writer.close()


async def is_served(server, **options):
    with suppress(ConnectionError):
        reader, writer = await asyncio.open_connection(server.host, server.port, **options)
        writer.write(LIVE)
        try:
            return b" 200 " in await reader.readline()
        finally:
            writer.transport.abort()
    return False


def closed(lines):
    return [line.end.gone.done() for line in lines]


@pytest.mark.asyncio
async def test_longest_idle_connection_is_replaced_counted_and_logged(stage, fill):
    lines = await fill(1, 1, 1)
    for number in (1, 0, 2):
        await lines[number].ask(LIVE)
    with capture_logs() as logs:
        metrics = (await stage.get("/metrics")).text
    assert [False, True, False] == closed(lines)
    assert "bitnexus_http_connections_evicted_total 1" in metrics
    assert "bitnexus_http_connections_refused_total 0" in metrics
    assert ("connection_evicted", "127.0.0.1") == (logs[0]["event"], logs[0]["address"])


@pytest.mark.asyncio
async def test_streams_and_requests_in_progress_are_never_replaced(stage, fill):
    stream, waiting, half_closed, in_head, in_body, unread = lines = await fill(*[1] * 6)
    stage.node.gate = asyncio.Event()
    stream.writer.write(b"GET /api/v1/ledger/events HTTP/1.1\r\n" + HOST + b"\r\n")
    assert b" 200 " in await stream.reader.readline()
    unread.end.transport.pause_reading()  # as `ReadLimiter` does
    for line in (waiting, half_closed, unread):
        line.writer.write(submit())
    half_closed.writer.write_eof()
    in_head.writer.write(submit()[:9])
    in_body.writer.write(submit()[:-9])
    await iterate_until(lambda: half_closed.end._has_eof and in_body.end._head)
    with capture_logs() as logs:
        assert not any([await is_served(stage.server) for _ in range(12)])
    assert not any(closed(lines))
    assert 12 == stage.server.service.admitted.metrics["http_connections_refused_total"]
    assert ["connection_refused"] * 10 == [one["event"] for one in logs]
    stage.node.gate.set()
    unread.end.transport.resume_reading()
    in_head.writer.write(submit()[9:])
    in_body.writer.write(submit()[-9:])
    assert [[201]] * 5 == [await line.statuses(1) for line in lines[1:]]


@pytest.mark.asyncio
async def test_connection_between_two_requests_is_not_replaced(stage, fill, monkeypatch):
    monkeypatch.setattr(connection, "NEXT_REQUEST_S", 60)
    (line,) = await fill(1)
    await line.ask(LIVE)
    assert not await is_served(stage.server)


@pytest.mark.asyncio
async def test_connection_that_became_busy_after_the_search_is_not_replaced(stage, fill):
    lines = await fill(1, 1, 1)
    await stage.get("/livez")
    lines[1].end.data_received(LIVE[:9])
    assert await is_served(stage.server)
    assert [True, False, True] == closed(lines)


@pytest.mark.asyncio
@pytest.mark.parametrize(("others", "is_admitted"), [(1, False), (2, True)])
async def test_other_address_gives_way_only_if_it_has_more(stage, fill, others, is_admitted):
    *_, own = await fill(*[2] * others, 1)
    own.end.data_received(LIVE[:9])
    assert is_admitted == await is_served(stage.server)


def test_idle_tls_connection_is_replaced(tmp_path):
    tls = {"ssl": ssl.create_default_context(cafile=CERTIFICATE), "server_hostname": "localhost"}

    async def serve():
        async with guarded(tmp_path, CERTIFICATE) as (server, _):
            server.service.admitted.limit = 1
            reader, writer = await asyncio.open_connection(server.host, server.port, **tls)
            writer.write(LIVE)
            await reader.readuntil(b"}")
            assert await is_served(server, **tls)
            assert b"" == await reader.read()
            writer.close()

    uvloop.run(serve())


@pytest.mark.asyncio
@pytest.mark.parametrize("idle_host", [2, 3])
async def test_new_address_replaces_an_idle_connection_before_a_busy_one(stage, fill, idle_host):
    stream, unread, _ = lines = await fill(2, 2, idle_host)
    stream.writer.write(b"GET /api/v1/ledger/events HTTP/1.1\r\n" + HOST + b"\r\n")
    assert b" 200 " in await stream.reader.readline()
    unread.end.transport.pause_reading()
    unread.writer.write(submit())
    assert await is_served(stage.server)
    assert [False, False, True] == closed(lines)
