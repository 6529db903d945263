"""Unusual but valid request framing: white space, leading zeros, half-close and tiny chunks."""

import asyncio
import tracemalloc

import pytest

from bitnexus.node.api.http.connection import MAX_KEPT_BYTES
from bitnexus.node.api.http.parser import CHUNKS_PER_STEP, ChunkedBody
from tests.node.http_line import (
    GOOD,
    HISTORY,
    HOST,
    LIVE,
    STATUS,
    TRANSACTIONS,
    Line,
    iterate_until,
    submit,
)

CHUNKED = b"Transfer-Encoding: chunked\r\n"
EVENTS = b"GET /api/v1/ledger/events HTTP/1.1\r\n" + HOST + b"\r\n"


def post(fields, body=GOOD, *, host=HOST, version=b"1.1"):
    line = b"POST %b HTTP/%b\r\n" % (TRANSACTIONS, version)
    return line + host + b"Content-Type: application/json\r\n" + fields + b"\r\n" + body


def chunks(body, size, size_format=b"%x"):
    parts = (body[start : start + size] for start in range(0, len(body), size))
    return b"".join(size_format % len(part) + b"\r\n%b\r\n" % part for part in parts) + b"0\r\n\r\n"


LENGTH = b"Content-Length: %d\r\n" % len(GOOD)
VALID = {
    "space after Host": post(LENGTH, host=b"Host: localhost \t\r\n"),
    "space after Transfer-Encoding": post(b"Transfer-Encoding: chunked \r\n", chunks(GOOD, 9)),
    "space after Content-Encoding": post(LENGTH + b"Content-Encoding: identity\t\r\n"),
    "zeros in Content-Length": post(b"Content-Length: %05000d\r\n" % len(GOOD)),
    "zeros in a chunk size": post(CHUNKED, chunks(GOOD, 9, b"%016x")),
}


@pytest.mark.parametrize("name", VALID)
@pytest.mark.asyncio
async def test_padding_does_not_change_a_request(stage, name):
    line = await Line(stage).open()
    line.writer.write(VALID[name] + LIVE)
    assert [201, 200] == await line.statuses(2)
    await line.close()


@pytest.mark.asyncio
async def test_transfer_encoding_that_does_not_end_in_chunked_is_refused(stage):
    """The parser skips this check if the request also asks for an upgrade."""
    fields = b"Connection: upgrade\r\nUpgrade: h2c\r\nTransfer-Encoding: identity\r\n"
    line = await Line(stage).open()
    line.writer.write(LIVE[:-2] + fields + b"\r\n0\r\n\r\n" + LIVE)
    line.writer.write_eof()
    assert [b"400"] == STATUS.findall(await line.reader.read())
    await line.close()


@pytest.mark.asyncio
async def test_http_1_0_gets_no_interim_response_and_no_reuse_after_chunks(stage):
    fields = CHUNKED + b"Connection: keep-alive\r\nExpect: 100-continue\r\n"
    line = await Line(stage).open()
    line.end.data_received(post(fields, b"", version=b"1.0"))
    line.writer.write(chunks(GOOD, 9) + LIVE)
    line.writer.write_eof()
    assert [b"201"] == STATUS.findall(await line.reader.read())
    await line.close()


@pytest.mark.parametrize(
    ("sent", "statuses"),
    [
        (submit(), [b"201"]),
        (HISTORY, [b"200"]),
        (submit() + HISTORY + submit(), [b"201", b"200", b"201"]),
        (post(CHUNKED, chunks(GOOD.ljust(4 * CHUNKS_PER_STEP), 1)), [b"201"]),
        (submit() + submit()[:-1], [b"201"]),
        (submit() + b"nonsense\r\n\r\n", [b"201", b"400"]),
        (submit()[:-1], []),
        (b"", []),
    ],
    ids=["submit", "read", "pipeline", "chunks", "truncated", "invalid", "incomplete", "empty"],
)
@pytest.mark.asyncio
async def test_half_closed_client_gets_a_response_to_each_complete_request(stage, sent, statuses):
    """The server then closes the connection."""
    line = await Line(stage).open()
    line.writer.write(sent)
    line.writer.write_eof()
    async with asyncio.timeout(20):
        assert statuses == STATUS.findall(await line.reader.read())
        await line.end.gone
    await line.close()


@pytest.mark.asyncio
async def test_half_close_ends_an_event_stream(stage):
    line = await Line(stage).open()
    line.writer.write(submit() + EVENTS)
    line.writer.write_eof()
    async with asyncio.timeout(20):
        assert [b"201"] == STATUS.findall(await line.reader.read())
    await line.close()


def test_tiny_chunks_take_no_more_memory_than_the_body():
    size = 1 << 16
    body, data = ChunkedBody(size), bytearray(chunks(bytes(size), 2))
    tracemalloc.start()
    while not body.is_complete:
        del data[: body.take(data)]
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert bytes(size) == body.body
    assert peak < 5 * size  # includes a reallocation of `data`


@pytest.mark.asyncio
async def test_tiny_chunks_are_decoded_in_steps_with_backpressure(stage):
    """Other work runs between the steps, and the server stops reading until it has caught up."""
    sent = chunks(GOOD.ljust(MAX_KEPT_BYTES), 2)
    line = await Line(stage).open()
    line.end.data_received(post(CHUNKED, b""))
    line.end.data_received(sent[:-5])
    assert 2 * CHUNKS_PER_STEP == line.end._chunks.size_bytes
    line.end.data_received(sent[-5:-2])
    assert line.end.is_paused
    await iterate_until(lambda: not line.end.is_paused)
    assert (await line.ask(b"\r\n")).startswith(b"HTTP/1.1 201 ")
    await line.close()
