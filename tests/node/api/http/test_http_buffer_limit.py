"""All HTTP bodies share one buffer limit, and a slow sender cannot hold on to it."""

import asyncio
import contextlib

import pytest

from bitnexus.node.api.http.connection import ARRIVAL_TIMEOUT_S, SMALL_BODY_BYTES
from bitnexus.node.api.http.service import BUDGET_SHARE_BYTES
from bitnexus.node.system.limits.buffer_limits import RATE_GRACE_S
from tests.node.api_fixture import TRANSACTIONS
from tests.node.http_line import GOOD, LIVE, STATUS, iterate_until, let_pass, reset

pytestmark = pytest.mark.asyncio

SUBMIT_HEAD = (
    b"POST /api/v1/ledger/transactions HTTP/1.1\r\nHost: localhost\r\n"
    b"Content-Type: application/json\r\n"
)
LARGE = 8 << 20
HEAD = SUBMIT_HEAD + b"Content-Length: %d\r\n\r\n" % LARGE
READ_HEAD = b"GET %b/alice?min_index=1 HTTP/1.1\r\nHost: localhost\r\n" % TRANSACTIONS.encode()
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
SMALL_BODY = b" " * SMALL_BODY_BYTES
SMALL_CHUNK = b"%x\r\n%b\r\n" % (SMALL_BODY_BYTES, SMALL_BODY)


async def connection_of(stage):
    """Return the server's end of its only connection."""
    await iterate_until(lambda: len(stage.server.connections) == 1)
    (connection,) = stage.server.connections
    return connection


class Senders:
    """Connections with incomplete requests, which are aborted at the end."""

    def __init__(self, stage):
        self._stage = stage
        self.writers = []

    async def begin(self, head):
        """Start a request on a new connection."""
        server = self._stage.server
        reader, writer = await asyncio.open_connection(server.host, server.port)
        self.writers.append(writer)
        writer.write(head)
        return reader

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        for writer in self.writers:
            writer.transport.abort()
            with contextlib.suppress(OSError):
                await writer.wait_closed()


def hold_reads(stage, monkeypatch):
    """Block the reads that wait for a block until the returned event is set."""
    applied = asyncio.Event()

    async def wait_applied(index, **_):
        await applied.wait()
        return index

    monkeypatch.setattr(stage.node, "wait_applied", wait_applied)
    return applied


async def test_source_that_exceeds_its_share_gets_retry_after(stage):
    """Small bodies still pass, and a disconnect frees the sender's buffer space."""
    async with Senders(stage) as senders:
        await senders.begin(HEAD)
        room = (await connection_of(stage))._service.budget
        for _ in range(BUDGET_SHARE_BYTES // LARGE - 1):
            await senders.begin(HEAD)
        await iterate_until(lambda: room.used_bytes == BUDGET_SHARE_BYTES)
        await _expect_full_buffer(stage, senders)
        senders.writers[0].transport.abort()
        await iterate_until(lambda: room.used_bytes == BUDGET_SHARE_BYTES - LARGE)
        await senders.begin(HEAD)
        await iterate_until(lambda: room.used_bytes == BUDGET_SHARE_BYTES)


async def _expect_full_buffer(stage, senders):
    """Check that a large body is refused and a small body is accepted."""
    answer = await (await senders.begin(HEAD)).read()
    assert [b"429"] == STATUS.findall(answer)
    assert b"\r\nretry-after: " in answer
    assert 201 == (await stage.post(GOOD)).status_code


async def test_chunked_body_reserves_buffer_space_as_it_arrives(stage):
    """Its length is unknown in advance, and the response releases the space."""
    chunked = SUBMIT_HEAD + b"Transfer-Encoding: chunked\r\n\r\n"
    size = SMALL_BODY_BYTES + 1
    async with Senders(stage) as senders:
        reader = await senders.begin(chunked + b"%x\r\n" % size + b" " * size)
        room = (await connection_of(stage))._service.budget
        await iterate_until(lambda: room.used_bytes >= size)
        senders.writers[0].write(b"\r\n0\r\n\r\n")
        await reader.readuntil(b"\r\n")
        await iterate_until(lambda: room.used_bytes == 0)


async def test_slow_sender_of_a_large_body_loses_its_buffer_space(stage):
    """This happens long before the general request timeout."""
    async with Senders(stage) as senders:
        reader = await senders.begin(HEAD)
        connection = await connection_of(stage)
        await iterate_until(lambda: connection._service.budget.used_bytes == LARGE)
        let_pass(stage.server, RATE_GRACE_S - 1)
        assert connection._service.budget.used_bytes == LARGE
        let_pass(stage.server, RATE_GRACE_S + 1)
        assert 0 == connection._service.budget.used_bytes
        assert [b"408"] == STATUS.findall(await reader.read())


async def test_timeout_of_a_large_body_starts_after_the_previous_response(stage, monkeypatch):
    """The server does not read the body while it handles a slow read before it."""
    applied = hold_reads(stage, monkeypatch)
    size = SMALL_BODY_BYTES + 1
    head = SUBMIT_HEAD + b"Connection: close\r\nContent-Length: %d\r\n\r\n" % size
    async with Senders(stage) as senders:
        reader = await senders.begin(READ_HEAD + b"\r\n" + head)
        connection = await connection_of(stage)
        await iterate_until(lambda: bool(applied._waiters))
        let_pass(stage.server, 2 * ARRIVAL_TIMEOUT_S)
        applied.set()
        await iterate_until(lambda: connection._head is not None)
        let_pass(stage.server, RATE_GRACE_S - 1)
        senders.writers[0].write(GOOD.ljust(size))
        assert [b"200", b"201"] == STATUS.findall(await reader.read())


async def test_closed_connection_holds_no_buffer_space(stage):
    """Its first request finishes after the close, with a large request pipelined behind it."""
    stage.node.gate = asyncio.Event()
    size = SMALL_BODY_BYTES + 1
    first = SUBMIT_HEAD + b"Content-Length: %d\r\n\r\n" % size + GOOD.ljust(size)
    async with Senders(stage) as senders:
        await senders.begin(first + HEAD + b" ")
        connection = await connection_of(stage)
        await iterate_until(lambda: bool(connection._buffer))
        assert size == connection._service.budget.used_bytes
        reset(senders.writers[0])
        await connection.gone
        stage.node.gate.set()
        await stage.post(GOOD)
        assert 0 == connection._service.budget.used_bytes


@pytest.mark.parametrize("head", [HEAD, READ_HEAD + b"Content-Length: %d\r\n\r\n" % LARGE])
async def test_pipelined_body_reserves_no_buffer_space_while_it_waits(stage, monkeypatch, head):
    """Otherwise a client could fill the buffer with bodies that it never sends."""
    applied = hold_reads(stage, monkeypatch)
    async with Senders(stage) as senders:
        reader = await senders.begin(LIVE + READ_HEAD + b"\r\n" + head)
        await reader.readuntil(b'"live"}')
        connection = await connection_of(stage)
        await iterate_until(lambda: bool(applied._waiters))
        assert 0 == connection._service.budget.used_bytes
        senders.writers[0].write(b" ")
        applied.set()
        if head is HEAD:
            await iterate_until(lambda: connection._service.budget.used_bytes == LARGE)
        else:
            assert [b"200", b"413"] == STATUS.findall(await reader.read())


async def test_pipelined_body_is_refused_if_the_buffer_is_full(stage):
    """The previous request still gets its response."""
    stage.node.gate = asyncio.Event()
    first = SUBMIT_HEAD + b"Content-Length: %d\r\n\r\n" % len(GOOD) + GOOD
    async with Senders(stage) as senders:
        reader = await senders.begin(first + HEAD + b" ")
        connection = await connection_of(stage)
        await iterate_until(lambda: bool(connection._buffer))
        assert connection._service.budget.take("another", connection.source, BUDGET_SHARE_BYTES)
        stage.node.gate.set()
        assert [b"201", b"429"] == STATUS.findall(await reader.read())
        connection._service.budget.leave("another")


@pytest.mark.parametrize(
    "body",
    [b"Content-Length: %d\r\n\r\n " % LARGE, CHUNKED + SMALL_CHUNK + b"1\r\n "],
    ids=["by its length", "by its chunks"],
)
async def test_waiting_read_holds_no_buffer_space(stage, monkeypatch, body):
    """The body of a read is ignored, and a large body is refused immediately."""
    applied = hold_reads(stage, monkeypatch)
    async with Senders(stage) as senders:
        reader = await senders.begin(READ_HEAD + body)
        async with asyncio.timeout(5):
            answer = await reader.read()
        assert [b"413"] == STATUS.findall(answer)
        assert b"content-type: application/problem+json\r\n" in answer
        assert b"urn:bitnexus:problem:too-large" in answer
        assert 0 == (await connection_of(stage))._service.budget.used_bytes
        applied.set()


@pytest.mark.parametrize(
    "body",
    [
        b"Content-Length: %d\r\n\r\n" % SMALL_BODY_BYTES + SMALL_BODY,
        CHUNKED + SMALL_CHUNK + b"0\r\n\r\n",
    ],
    ids=["by its length", "by its chunks"],
)
async def test_a_read_with_a_small_body_is_answered(stage, body):
    """Some clients send a body with every request."""
    await stage.record()
    async with Senders(stage) as senders:
        reader = await senders.begin(READ_HEAD + body)
        assert b"HTTP/1.1 200 OK\r\n" == await reader.readline()
