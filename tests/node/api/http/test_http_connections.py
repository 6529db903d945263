"""HTTP connections: response order, slow and disconnected clients, and connection limits."""

import asyncio
import contextlib
import re
import resource
import socket
import struct

import pytest
import uvloop

from bitnexus.cluster.bench.timings import no_collection
from bitnexus.consensus.block import decode_transaction, encode_transaction
from bitnexus.node.api.http import server as server_module
from bitnexus.node.api.http.connection import (
    ARRIVAL_TIMEOUT_S,
    FIRST_REQUEST_S,
    KEEP_ALIVE_S,
    LINGER_S,
    UNREAD_TIMEOUT_S,
)
from bitnexus.node.protocol.input.uuid7 import new_transaction_id
from bitnexus.node.protocol.outcomes import NodeReceipt, Refusal, RefusalReason
from tests.node.api_fixture import api_stage
from tests.node.http_line import (
    GOOD,
    HISTORY,
    HOST,
    LIVE,
    LONG,
    RECEIPT,
    STATUS,
    TRANSACTIONS,
    WITH_ID,
    Line,
    iterate_until,
    let_pass,
    reset,
    submit,
)
from tests.node.leftovers import FreedProbe

CHUNKED = submit(b"", b"Transfer-Encoding: chunked\r\n").replace(b"Content-Length: 0\r\n", b"")


class Recorder:
    """A transport wrapper that records each write."""

    def __init__(self, transport):
        self._transport = transport
        self.writes = []

    def write(self, data):
        self.writes.append(data)
        self._transport.write(data)

    def __getattr__(self, name):
        return getattr(self._transport, name)


# Responses


@pytest.mark.asyncio
async def test_each_response_is_one_write(stage):
    """A second write would cost a second system call."""
    line = await Line(stage).open()
    recorder = line.end.transport = Recorder(line.end.transport)
    batch = b'{"transactions":[' + GOOD + b"," + GOOD + b"]}"
    requests = [submit(WITH_ID), submit(batch), submit(b"{}"), RECEIPT, HISTORY, LIVE]
    answers = [await line.ask(request) for request in requests]
    assert [b"201", b"201", b"422", b"200", b"200", b"200"] == STATUS.findall(b"".join(answers))
    assert answers == recorder.writes
    await line.close()


@pytest.mark.asyncio
async def test_every_response_has_date_no_store_and_nosniff_headers(stage):
    for request in (submit(), submit(b"{}"), RECEIPT, LIVE, LIVE.replace(HOST, b""), b"no\r\n\r\n"):
        line = await Line(stage).open()
        answer = await line.ask(request)
        assert re.search(rb"\r\ndate: \w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d GMT\r\n", answer)
        assert b"\r\nx-content-type-options: nosniff\r\n" in answer
        assert b"\r\ncache-control: no-store\r\n" in answer
        line.writer.transport.abort()


@pytest.mark.asyncio
async def test_cached_date_header_is_refreshed_each_second(stage):
    line = await Line(stage).open()
    for second in (1, 2):
        line.end._service.responses.set_time(second)
        assert b"\r\ndate: Thu, 01 Jan 1970 00:00:0%d GMT\r\n" % second in await line.ask(RECEIPT)
    await line.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("piece_bytes", [1, 100, 1_000])
async def test_requests_in_a_pipeline_are_answered_in_order(stage, piece_bytes):
    """The order holds for any segmentation, and with bodies that look like the end of a head."""
    requests = b""
    for number in range(30):
        body = b'{"user_id":"%d","kind":"k","payload":\r\n\r\n\r\n\r\n1}' % number
        requests += submit(body) + LIVE
    line = await Line(stage).open()
    for at in range(0, len(requests), piece_bytes):
        line.end.data_received(requests[at : at + piece_bytes])
    assert [201, 200] * 30 == await line.statuses(60)
    users = [decode_transaction(raw).user_id for (raw,), _, _ in stage.node.submits]
    assert [str(number) for number in range(30)] == users
    await line.close()


@pytest.mark.asyncio
async def test_one_request_per_connection_is_handled_per_iteration(stage):
    """One segment can hold thousands of requests, which must not starve other connections."""
    line = await Line(stage).open()
    recorder = line.end.transport = Recorder(line.end.transport)
    count = 4_000
    line.end.data_received(LIVE * count)
    most = 0
    while len(recorder.writes) < count:
        before = len(recorder.writes)
        await asyncio.sleep(0)
        most = max(most, len(recorder.writes) - before)
    assert 1 == most
    assert [200] * count == await line.statuses(count)
    assert (await line.ask(submit())).startswith(b"HTTP/1.1 201 ")
    await line.close()


@pytest.mark.asyncio
async def test_request_text_within_a_body_is_read_as_body(stage):
    line = await Line(stage).open()
    whole = submit(submit())
    line.end.data_received(whole[: -len(submit())])
    line.end.data_received(submit())
    assert (await line.answer()).startswith(b"HTTP/1.1 400 ")
    assert (await line.ask(RECEIPT)).startswith(b"HTTP/1.1 200 ")
    assert [] == stage.node.submits
    await line.close()


@pytest.mark.asyncio
async def test_request_text_within_a_header_is_read_as_header(stage):
    line = await Line(stage).open()
    line.end.data_received(b"GET /livez HTTP/1.1\r\nX: ")
    line.end.data_received(submit())
    answer = await line.answer()
    assert (b"200", True) == (STATUS.findall(answer)[0], b'"live"' in answer)
    assert [] == stage.node.submits
    await line.close()


@pytest.mark.asyncio
async def test_refused_request_gets_one_response_and_its_body_is_discarded(stage):
    line = await Line(stage).open()
    line.end.data_received(submit()[:-5])
    let_pass(stage.server, ARRIVAL_TIMEOUT_S)
    line.end.data_received(submit()[-5:])
    line.end.data_received(submit())
    assert [b"408"] == STATUS.findall(await line.reader.read())
    assert not line.end.transport.is_closing()
    let_pass(stage.server, LINGER_S)
    await line.end.gone
    assert [] == stage.node.submits
    await line.close()


@pytest.mark.asyncio
async def test_responses_are_counted_by_status(stage):
    """The count includes responses to malformed, oversized and slow requests."""
    for request in (submit(), submit(), submit(b"{}"), HISTORY):
        line = await Line(stage).open()
        await line.ask(request)
        await line.close()
    for request in (b"no\r\n\r\n", b"GET /" + b"x" * 70_000, b"GET / HTTP/2.0\r\n\r\n", b"GET"):
        line = await Line(stage).open()
        line.end.data_received(request)
        if request == b"GET":
            let_pass(stage.server, ARRIVAL_TIMEOUT_S)
        await line.reader.read()
        await line.close()
    text = (await stage.get("/metrics")).text
    found = dict(re.findall(r'\{status="(\d+)"\} (\d+)', text))
    expected = {"200": "1", "201": "2", "400": "1", "408": "1", "422": "1", "431": "1", "505": "1"}
    assert expected == found


@pytest.mark.asyncio
async def test_read_ahead_is_bounded_while_a_request_is_in_flight(stage):
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    count = 1_500
    line.writer.write(submit() + LONG * count)
    await iterate_until(lambda: line.end.is_paused)
    assert len(line.end._buffer) < 1 << 20
    stage.node.gate.set()
    assert [201, *[200] * count] == await line.statuses(count + 1)
    assert not line.end.is_paused
    await line.close()


# Internal errors


@pytest.mark.asyncio
async def test_internal_error_while_parsing_gets_a_final_response(stage, monkeypatch):
    """The connection must close, because the start of the next request is unknown."""

    def fail(*_):
        raise ZeroDivisionError

    line = await Line(stage).open()
    monkeypatch.setattr(line.end._service, "read_head", fail)
    line.writer.write(LIVE)
    assert [b"500"] == STATUS.findall(await line.reader.read())
    assert [ZeroDivisionError] == [type(fault) for fault in stage.faults]
    stage.faults.clear()
    await line.close()


@pytest.mark.asyncio
async def test_late_outcome_of_a_failed_call_does_not_answer_another_request(stage, monkeypatch):
    late = []

    def fail(*_, on_settled, **__):
        late.append(on_settled)
        raise ZeroDivisionError

    line = await Line(stage).open()
    with monkeypatch.context() as broken:
        broken.setattr(stage.node, "begin_submit", fail)
        assert (await line.ask(submit())).startswith(b"HTTP/1.1 500 ")
    stage.faults.clear()
    stage.node.gate = asyncio.Event()
    line.end.data_received(submit())
    (answer_late,) = late
    answer_late(0, [NodeReceipt(bytes(16), 666, 0, bytes(32), 0)])
    stage.node.gate.set()
    answer = await line.answer()
    assert answer.startswith(b"HTTP/1.1 201 ")
    assert b'"index":666' not in answer  # a hash may have those digits
    await line.close()


@pytest.mark.asyncio
async def test_node_may_respond_before_begin_submit_returns(stage, monkeypatch):
    receipt = NodeReceipt(bytes(16), 1, 0, bytes(32), 0)

    def begin(*_, on_settled, **__):
        on_settled(0, [receipt])

    abandoned = []
    monkeypatch.setattr(stage.node, "begin_submit", begin)
    monkeypatch.setattr(stage.node, "abandon", abandoned.append)
    line = await Line(stage).open()
    assert (await line.ask(submit())).startswith(b"HTTP/1.1 201 ")
    await line.close()
    await line.end.gone
    assert [] == abandoned


# Clients that disconnect


@pytest.mark.asyncio
async def test_submit_of_a_disconnected_client_is_abandoned(stage, monkeypatch):
    """The node reports an unknown outcome, which causes neither an error nor a response."""
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    line.end.data_received(submit())
    await iterate_until(lambda: stage.node.calls)
    (call,) = stage.node.calls
    told = []

    def abandon(gone, _slot):
        told.append(gone)
        gone.settle(0, Refusal(gone.ids[0], RefusalReason.UNKNOWN, "for a test"))

    monkeypatch.setattr(stage.node, "abandon", abandon)
    reset(line.writer)
    await line.end.gone
    assert ([call], []) == (told, stage.faults)
    assert 'status="503"' not in (await stage.get("/metrics")).text


@pytest.mark.asyncio
async def test_change_continues_after_its_client_disconnects(stage, monkeypatch):
    """The change may already be partly applied."""
    gate, made = asyncio.Event(), asyncio.Event()

    async def remove(_name, *, timeout_s, client, **_):
        await gate.wait()
        made.set()
        raise ZeroDivisionError(timeout_s, client)

    monkeypatch.setattr(stage.node.administration, "remove", remove)
    line = await Line(stage).open()
    line.writer.write(b"DELETE /api/v1/cluster/members/node2 HTTP/1.1\r\n" + HOST + b"\r\n")
    await iterate_until(lambda: gate._waiters)
    reset(line.writer)
    await line.end.gone
    gate.set()
    async with asyncio.timeout(5):
        await made.wait()
    await iterate_until(lambda: stage.faults)
    stage.faults.clear()


def test_response_to_a_just_disconnected_client_is_dropped():
    """Nodes run on uvloop, which raises an error on a write to a closed connection."""

    async def leave():
        async with api_stage() as stage:
            gate = stage.node.gate = asyncio.Event()
            line = await Line(stage).open()
            line.writer.write(submit() + LIVE)
            await iterate_until(lambda: gate._waiters)
            line.end.transport.abort()
            gate.set()
            await line.end.gone
            line.writer.transport.abort()
            assert [] == stage.faults

    uvloop.run(leave())


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_reset_after_the_final_response_is_not_an_error(run):
    """A client that expected TLS resets between the response and the end of writing."""

    class Resetting(Recorder):
        def write(self, data):
            super().write(data)
            self.client.close()

    async def scenario():
        async with api_stage() as stage:
            with socket.create_connection((stage.server.host, stage.server.port)) as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                await iterate_until(lambda: stage.server.connections)
                (end,) = stage.server.connections
                end.transport = Resetting(end.transport)
                end.transport.client = client
                client.sendall(b"\x16\x03\x01 hello")
                await end.gone
            assert [b"400"] == STATUS.findall(b"".join(end.transport.writes))
            assert [] == stage.faults

    run(scenario())


# Idle and slow clients


@pytest.mark.asyncio
async def test_an_idle_connection_is_closed(stage):
    """A request in flight keeps the connection open, but empty lines do not."""
    stage.node.gate = asyncio.Event()
    stage.node.gate.set()
    line = await Line(stage).open()
    await line.ask(submit())
    let_pass(stage.server, KEEP_ALIVE_S - 1)
    stage.node.gate.clear()
    line.end.data_received(submit())
    let_pass(stage.server, KEEP_ALIVE_S + 1)
    assert not line.end.transport.is_closing()
    stage.node.gate.set()
    assert (await line.answer()).startswith(b"HTTP/1.1 201 ")
    line.end.data_received(b"\r\n")
    let_pass(stage.server, KEEP_ALIVE_S + 1)
    assert b"" == await line.reader.read()
    await line.close()


@pytest.mark.asyncio
async def test_pipelined_body_does_not_time_out_while_it_waits(stage):
    """The timeout of a body starts after the previous response."""
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    line.end.data_received(submit() + submit()[:-5])
    line.end.data_received(submit()[-5:-3])
    let_pass(stage.server, 2 * ARRIVAL_TIMEOUT_S)
    stage.node.gate.set()
    assert [201] == await line.statuses(1)
    await iterate_until(lambda: line.end._begun_at is not None)
    let_pass(stage.server, ARRIVAL_TIMEOUT_S - 1)
    line.end.data_received(submit()[-3:])
    assert [201] == await line.statuses(1)
    await line.close()


@pytest.mark.asyncio
async def test_timed_out_request_is_refused_after_the_previous_response(stage):
    """Otherwise the client would read the refusal as the response to the previous request."""
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    line.end.data_received(submit() + b"GET /li")
    let_pass(stage.server, ARRIVAL_TIMEOUT_S)
    stage.node.gate.set()
    assert [201] == await line.statuses(1)
    await iterate_until(lambda: line.end._begun_at is not None)
    let_pass(stage.server, ARRIVAL_TIMEOUT_S)
    assert [b"408"] == STATUS.findall(await line.reader.read())
    await line.close()


@pytest.mark.asyncio
async def test_chunk_framing_does_not_count_toward_the_head_limit(stage):
    """Blank lines inside a chunk are JSON white space."""
    body = b"\r\n\r\n" * 10_000 + GOOD
    line = await Line(stage).open()
    line.end.data_received(CHUNKED)
    line.end.data_received(b"".join(b"1\r\n%c\r\n" % one for one in body) + b"0\r\n\r\n")
    assert [201] == await line.statuses(1)
    await line.close()


# Clients that do not read


def record_long_history(stage):
    """Record 12 rows of 60,000 bytes."""
    ids = [new_transaction_id() for _ in range(12)]
    stage.node.seal(
        [
            encode_transaction(transaction_id=one, user_id="alice", kind="k", payload="x" * 60_000)
            for one in ids
        ]
    )


async def leave_unread(line, rows):
    """Request rows without reading them, so that the server buffers what the kernel does not."""
    line.reader._transport.pause_reading()
    client = line.writer.get_extra_info("socket")
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32_768)
    server = line.end.transport.get_extra_info("socket")
    server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32_768)
    line.writer.write(HISTORY.replace(b" HTTP", b"?limit=%d HTTP" % rows))
    await iterate_until(lambda: line.end.unread_since is not None)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_closing", [False, True])
async def test_client_that_does_not_read_is_disconnected(stage, *, is_closing):
    """A graceful close would wait until the client reads, which may never happen."""
    record_long_history(stage)
    line = await Line(stage).open()
    await leave_unread(line, 12)
    if is_closing:
        line.end.transport.close()
    let_pass(stage.server, UNREAD_TIMEOUT_S - 5)
    assert not line.end.gone.done()
    let_pass(stage.server, UNREAD_TIMEOUT_S)
    await line.end.gone
    line.writer.transport.abort()


@pytest.mark.asyncio
async def test_longest_stalled_reader_is_disconnected_first(stage, monkeypatch):
    """The server disconnects only as many clients as it takes to get below the shared limit."""
    record_long_history(stage)
    lines = [await Line(stage).open() for _ in range(3)]
    await leave_unread(lines[0], 6)
    await leave_unread(lines[1], 12)
    assert (await lines[2].ask(HISTORY)).startswith(b"HTTP/1.1 200 ")

    def cut_off(bound):
        monkeypatch.setattr(server_module, "UNREAD_TOTAL_BYTES", bound)
        let_pass(stage.server, 0)
        return [line.end.transport.is_closing() for line in lines]

    unread = sum(line.end.transport.get_write_buffer_size() for line in lines)
    assert [False, False, False] == cut_off(unread)
    assert [True, False, False] == cut_off(unread - 1)
    assert [True, True, False] == cut_off(0)
    assert (await lines[2].ask(LIVE)).startswith(b"HTTP/1.1 200 ")
    for line in lines:
        line.writer.transport.abort()


@pytest.mark.asyncio
async def test_requests_pause_while_a_client_does_not_read(stage):
    """Otherwise the responses would accumulate in memory."""
    record_long_history(stage)
    line = await Line(stage).open()
    await leave_unread(line, 6)
    line.end.data_received(submit())
    line.end.data_received(HISTORY)
    for _ in range(100):
        await asyncio.sleep(0)
    assert 0 == stage.node.recorded
    line.reader._transport.resume_reading()
    assert [200, 201, 200] == await line.statuses(3)
    await line.close()


# Connection limits


@pytest.mark.asyncio
async def test_connections_leave_descriptors_to_the_node(stage):
    """A connection above the limit is refused without affecting the others."""
    line = await Line(stage).open()
    admitted = line.end._service.admitted
    assert 0 < admitted.limit <= resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4
    admitted.limit = 1
    line.writer.write(submit()[:1])
    reader, writer = await asyncio.open_connection(stage.server.host, stage.server.port)
    with contextlib.suppress(ConnectionResetError):
        async with asyncio.timeout(5):
            assert b"" == await reader.read()
    writer.close()
    assert (await line.ask(submit()[1:])).startswith(b"HTTP/1.1 201 ")
    await line.close()
    await line.end.gone
    line = await Line(stage).open()
    assert (await line.ask(submit())).startswith(b"HTTP/1.1 201 ")
    await line.close()


@pytest.mark.asyncio
async def test_one_source_cannot_lock_out_other_sources(stage):
    """A new connection replaces an idle connection, but never one that awaits a response."""
    waiting, resting = [await Line(stage).open() for _ in range(2)]
    waiting.end._service.admitted.limit = 2
    assert (await resting.ask(LIVE)).startswith(b"HTTP/1.1 200 ")
    stage.node.gate = asyncio.Event()
    waiting.writer.write(submit())
    await iterate_until(lambda: waiting.end.job)
    other = await Line(stage).open(source="127.0.0.2")
    async with asyncio.timeout(5):
        assert b"" == await resting.reader.read()
        assert (await other.ask(LIVE)).startswith(b"HTTP/1.1 200 ")
        stage.node.gate.set()
        assert (await waiting.answer()).startswith(b"HTTP/1.1 201 ")
    for line in (waiting, resting, other):
        await line.close()


@pytest.mark.asyncio
async def test_when_a_connection_counts_as_idle(stage):
    """An idle connection has no pending input or output, and a new one gets a grace period."""
    line = await Line(stage).open()
    assert not line.end.is_idle
    line.end._begun_at = asyncio.get_running_loop().time() - FIRST_REQUEST_S
    assert line.end.is_idle
    for request in (submit(), LIVE):
        await line.ask(request)
        assert line.end.is_idle
        line.end.data_received(request[:-2])
        line.end._begun_at = asyncio.get_running_loop().time() - FIRST_REQUEST_S
        assert not line.end.is_idle
        line.end.data_received(request[-2:])
        await line.answer()
    record_long_history(stage)
    await leave_unread(line, 6)
    assert not line.end.is_idle
    line.writer.transport.abort()


# Shutdown


@pytest.mark.asyncio
async def test_shutdown_completes_a_partly_received_request(stage):
    line = await Line(stage).open()
    line.end.data_received(submit()[:-5])
    stopping = asyncio.ensure_future(stage.server.stop())
    await iterate_until(lambda: line.end._is_stopping)
    line.end.data_received(submit()[-5:])
    answer = await line.reader.read()
    assert [b"201"] == STATUS.findall(answer)
    assert b"\r\nconnection: close\r\n" in answer
    await stopping
    await line.close()


@pytest.mark.parametrize(
    ("request_bytes", "kind"),
    [(submit(), b"unknown"), (submit()[:-5], b"unavailable"), (HISTORY, b"unavailable")],
    ids=["submit", "half a submit", "read"],
)
@pytest.mark.asyncio
async def test_shutdown_sends_a_final_response_and_abandons_the_submit_at_its_deadline(
    stage, monkeypatch, request_bytes, kind
):
    monkeypatch.setattr(server_module, "STOP_TIMEOUT_S", 0.01)
    stage.node.gate = asyncio.Event()

    async def never(**_):
        await asyncio.Event().wait()

    monkeypatch.setattr(stage.node, "read_barrier", never)
    line = await Line(stage).open()
    line.end.data_received(request_bytes)
    await stage.server.stop()
    answer = await line.reader.read()
    assert [b"503"] == STATUS.findall(answer)
    assert b"urn:bitnexus:problem:" + kind in answer
    assert b"\r\nconnection: close\r\n" in answer
    for call in stage.node.calls.values():
        await iterate_until(call.done)
        assert call.cancelled()
    await line.close()


@pytest.mark.asyncio
async def test_nagle_algorithm_is_disabled(stage):
    line = await Line(stage).open()
    accepted = line.end.transport.get_extra_info("socket")
    assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert TRANSACTIONS in submit()
    await line.close()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "request_bytes",
    [
        b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /api/v1/ledger/transactions/alice HTTP/1.1\r\nHost: localhost\r\n\r\n",
        submit(),
        RECEIPT,
        b"GET /api/v1/ledger/events?from=0 HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"this is not HTTP\r\n\r\n",
    ],
    ids=["whole-way", "history", "submit", "receipt", "events", "refused"],
)
@pytest.mark.parametrize("is_reset", [False, True])
async def test_closed_connection_is_freed_without_the_garbage_collector(
    stage, request_bytes, *, is_reset
):
    """A node almost never collects cyclic garbage."""
    with no_collection():
        reader, writer = await asyncio.open_connection(stage.server.host, stage.server.port)
        writer.write(request_bytes)
        assert await reader.read(100)
        # This is the new server's only connection. A variable would keep it alive.
        (watch,) = (FreedProbe(each) for each in stage.server.connections)
        if is_reset:
            linger = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()
        await watch.expect_freed()


@pytest.mark.asyncio
@pytest.mark.parametrize("request_bytes", [RECEIPT, HISTORY])
async def test_client_that_disconnects_during_a_read_is_freed(stage, monkeypatch, request_bytes):
    """A cancelled task keeps the variables of its frames alive."""
    waiting, ended = asyncio.Event(), asyncio.Event()

    async def wait(**_):
        waiting.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    monkeypatch.setattr(stage.node, "read_barrier", wait)
    with no_collection():
        line = await Line(stage).open()
        watch = FreedProbe(line.end)
        writer = line.writer
        del line
        writer.write(request_bytes)
        await waiting.wait()
        reset(writer)
        await watch.expect_freed()
    async with asyncio.timeout(4):
        await ended.wait()
