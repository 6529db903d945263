"""If many connections become readable at once, each event-loop iteration reads only a few.

These tests allow ten unthrottled readers, and five more per iteration.
"""

import asyncio
import errno
from collections import Counter

import pytest
import pytest_asyncio
import uvloop

from bitnexus.node.api.http import read_limiter
from bitnexus.node.api.http.connection import HttpConnection
from tests.node.access_stage import CERTIFICATE, guarded
from tests.node.http_line import LIVE, LONG, Line, TlsClient, iterate_until, reset, submit
from tests.node.http_line import LIVE as ASKED

AT_WILL, IN_TURN = 10, 5
CLIENTS = 60


@pytest.fixture(autouse=True)
def few(monkeypatch):
    """Lower the limits on concurrent readers."""
    monkeypatch.setattr(read_limiter, "MAX_ACTIVE_READERS", AT_WILL)
    monkeypatch.setattr(read_limiter, "READ_S", read_limiter.TURN_S / IN_TURN)


@pytest_asyncio.fixture
async def lines(stage):
    """Return connected clients that have sent nothing."""
    opened = [await Line(stage).open() for _ in range(CLIENTS)]
    yield opened
    for line in opened:
        line.writer.transport.abort()
    await asyncio.sleep(0)


async def max_calls_per_iteration(method, work, monkeypatch):
    """Return the maximum number of calls to a connection method in one iteration."""
    turn, calls = 0, Counter[int]()
    called = getattr(HttpConnection, method)

    def count(connection, said):
        calls[turn] += 1
        called(connection, said)

    monkeypatch.setattr(HttpConnection, method, count)
    while not work.done():
        await asyncio.sleep(0)
        turn += 1
    await work
    assert CLIENTS == calls.total()
    return max(calls.values())


@pytest.mark.asyncio
async def test_simultaneous_requests_are_read_over_several_iterations(lines, monkeypatch):
    """Heartbeats can run in between."""
    for line in lines:
        line.writer.write(LIVE)
    answers = asyncio.gather(*(line.answer() for line in lines))
    assert AT_WILL + IN_TURN + 1 >= await max_calls_per_iteration(
        "data_received", answers, monkeypatch
    )


@pytest.mark.asyncio
async def test_simultaneous_disconnects_are_handled_over_several_iterations(
    stage, lines, monkeypatch
):
    """This includes clients that await a response, and nothing is leaked."""
    stage.node.gate = asyncio.Event()
    for line in lines:
        line.writer.write(submit())
    await iterate_until(lambda: all(line.end.job is not None for line in lines))
    for line in lines:
        reset(line.writer)
    gone = asyncio.gather(*(line.end.gone for line in lines))
    assert AT_WILL + IN_TURN + 1 >= await max_calls_per_iteration(
        "connection_lost", gone, monkeypatch
    )
    known = stage.server.service.reading
    assert ([], {}, {}) == (list(known._active), known._watched, known._descriptors)


@pytest.mark.asyncio
async def test_paused_connection_is_not_read_until_it_is_answered(stage, lines):
    stage.node.gate = asyncio.Event()
    line, *others = lines
    line.writer.write(submit() + LONG * 1_500)
    await iterate_until(lambda: line.end.is_paused)
    kept = len(line.end._buffer)
    for other in others:
        await other.ask(LIVE)
    assert kept == len(line.end._buffer)
    stage.node.gate.set()
    assert [201, *[200] * 1_500] == await line.statuses(1_501)


def test_tls_connections_are_throttled_on_uvloop(tmp_path):
    count = 2 * AT_WILL

    async def ask():
        async with guarded(tmp_path, CERTIFICATE) as (server, _):
            clients = [await TlsClient().open(server) for _ in range(count)]
            for client in clients:
                client.writer.write(client.first_flight())
                client.writer.write(await client.last_flight())
            await iterate_until(lambda: count == len(server.connections))
            known = server.service.reading
            assert AT_WILL == len(known._active) == len(known._watched)
            for client in clients:
                client.writer.write(client.encrypted(ASKED[:-2] + b"Connection: close\r\n\r\n"))
            for client in clients:
                assert (await client.read()).startswith(b"HTTP/1.1 200 ")
                client.writer.close()

    uvloop.run(ask())


def test_tls_connection_paused_while_watched_resumes_reading(tmp_path):
    """Both the TLS layer and the underlying transport must resume."""

    async def ask():
        async with guarded(tmp_path, CERTIFICATE) as (server, _):
            client = await TlsClient().open(server)
            client.writer.write(client.first_flight())
            client.writer.write(await client.last_flight())
            await iterate_until(lambda: server.connections)
            (connection,) = server.connections
            server.service.reading._watch(connection)
            connection.is_paused = True
            connection.transport.pause_reading()
            server.service.reading.leave(connection)
            connection._resume_reading()
            client.writer.write(client.encrypted(ASKED[:-2] + b"Connection: close\r\n\r\n"))
            assert (await asyncio.wait_for(client.read(), 60)).startswith(b"HTTP/1.1 200 ")
            client.writer.close()

    uvloop.run(ask())


@pytest.mark.asyncio
async def test_reading_is_unthrottled_without_a_descriptor_for_the_selector(stage, monkeypatch):
    """A paused connection would never be resumed."""

    def refuse():
        raise OSError(errno.EMFILE, "too many open files")

    monkeypatch.setattr(read_limiter.select, "epoll", refuse)
    lines = [await Line(stage).open() for _ in range(CLIENTS)]
    for line in lines:
        line.writer.write(LIVE)
        await line.answer()
        line.writer.transport.abort()
