"""Connections to the HTTP server: the order of answers, and clients that are slow, gone or many."""

import asyncio
import contextlib
import re
import resource
import socket
import struct
import weakref

import pytest
import uvloop

from bitnexus.cluster.bench.guard import no_collection
from bitnexus.consensus.block import decode_transaction, encode_transaction
from bitnexus.node.http import server as server_module
from bitnexus.node.http.connection import (
    ARRIVAL_TIMEOUT_S,
    FIRST_REQUEST_S,
    KEEP_ALIVE_S,
    LINGER_S,
    UNREAD_TIMEOUT_S,
)
from bitnexus.node.input.uuid7 import new_transaction_id
from bitnexus.node.outcomes import Receipt, Refusal, RefusalReason
from tests.node.api_fixture import api_stage, stage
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
    let_pass,
    reset,
    submit,
    until,
)

__all__ = ["stage"]

CHUNKED = submit(b"", b"Transfer-Encoding: chunked\r\n").replace(b"Content-Length: 0\r\n", b"")


class Recorder:
    """A transport that remembers what is written to it."""

    def __init__(self, transport):
        self._transport = transport
        self.writes = []

    def write(self, data):
        """Pass on."""
        self.writes.append(data)
        self._transport.write(data)

    def __getattr__(self, name):
        return getattr(self._transport, name)


# Answers


@pytest.mark.asyncio
async def test_each_answer_is_one_segment(stage):
    """A second write would be a second system call."""
    line = await Line(stage).open()
    recorder = line.end.transport = Recorder(line.end.transport)
    batch = b'{"transactions":[' + GOOD + b"," + GOOD + b"]}"
    requests = [submit(WITH_ID), submit(batch), submit(b"{}"), RECEIPT, HISTORY, LIVE]
    answers = [await line.ask(request) for request in requests]
    assert [b"201", b"201", b"422", b"200", b"200", b"200"] == STATUS.findall(b"".join(answers))
    assert answers == recorder.writes
    await line.close()


@pytest.mark.asyncio
async def test_every_answer_has_its_date(stage):
    """Refusals too, and each says that it is not to be stored or taken for another type."""
    for request in (submit(), submit(b"{}"), RECEIPT, LIVE, LIVE.replace(HOST, b""), b"no\r\n\r\n"):
        line = await Line(stage).open()
        answer = await line.ask(request)
        assert re.search(rb"\r\ndate: \w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d GMT\r\n", answer)
        assert b"\r\nx-content-type-options: nosniff\r\n" in answer
        assert b"\r\ncache-control: no-store\r\n" in answer
        line.writer.transport.abort()


@pytest.mark.asyncio
async def test_the_date_is_that_of_its_second(stage):
    """What is made once for many answers is made again when the time changes."""
    line = await Line(stage).open()
    for second in (1, 2):
        line.end._service.responses.set_time(second)
        assert b"\r\ndate: Thu, 01 Jan 1970 00:00:0%d GMT\r\n" % second in await line.ask(RECEIPT)
    await line.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("piece_bytes", [1, 100, 1_000])
async def test_requests_in_a_pipeline_are_answered_in_order(stage, piece_bytes):
    """However the segments fall, with bodies that look like the end of a head."""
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
async def test_one_request_of_a_connection_is_answered_in_a_turn(stage):
    """Thousands fit into one segment, and others must have their turn in between."""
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
    """A body may come in a segment of its own and hold anything."""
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
    """A field may be cut anywhere, and what comes next may look like a whole request."""
    line = await Line(stage).open()
    line.end.data_received(b"GET /livez HTTP/1.1\r\nX: ")
    line.end.data_received(submit())
    answer = await line.answer()
    assert (b"200", True) == (STATUS.findall(answer)[0], b'"live"' in answer)
    assert [] == stage.node.submits
    await line.close()


@pytest.mark.asyncio
async def test_a_refusal_is_answered_once(stage):
    """What was refused unread is dropped, whatever more of it comes."""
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
async def test_all_answers_are_counted(stage):
    """By their status, also those to what is no HTTP, too large or too slow."""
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
async def test_little_is_read_ahead(stage):
    """Whoever sends on while a request is under way must wait; then all is answered."""
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    count = 1_500
    line.writer.write(submit() + LONG * count)
    await until(lambda: line.end.is_paused)
    assert len(line.end._buffer) < 1 << 20
    stage.node.gate.set()
    assert [201, *[200] * count] == await line.statuses(count + 1)
    assert not line.end.is_paused
    await line.close()


# Faults of our own


@pytest.mark.asyncio
async def test_a_fault_in_reading_a_request_is_answered(stage, monkeypatch):
    """It is the last answer, since nobody knows where the next request begins."""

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
async def test_outcomes_that_come_after_a_fault_answer_no_other_request(stage, monkeypatch):
    """The node failed in the middle of a call, and still tells what became of it."""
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
    answer_late(0, [Receipt(bytes(16), 666, 0, bytes(32), 0)])
    stage.node.gate.set()
    answer = await line.answer()
    assert answer.startswith(b"HTTP/1.1 201 ")
    assert b'"index":666' not in answer  # a hash may have those digits
    await line.close()


@pytest.mark.asyncio
async def test_a_node_may_answer_at_once(stage, monkeypatch):
    """Before `begin_submit` returns; a call that comes too late to be abandoned is not."""
    receipt = Receipt(bytes(16), 1, 0, bytes(32), 0)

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


# Clients that leave


@pytest.mark.asyncio
async def test_a_submit_whose_client_is_gone_is_abandoned(stage, monkeypatch):
    """The node says that its fate is unknown, which is no fault and no answer."""
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    line.end.data_received(submit())
    await until(lambda: stage.node.calls)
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
async def test_a_change_goes_on_without_its_client(stage, monkeypatch):
    """It may be half made already."""
    gate, made = asyncio.Event(), asyncio.Event()

    async def remove(_name, *, timeout_s, client):
        await gate.wait()
        made.set()
        raise ZeroDivisionError(timeout_s, client)

    monkeypatch.setattr(stage.node.administration, "remove", remove)
    line = await Line(stage).open()
    line.writer.write(b"DELETE /api/v1/cluster/members/node2 HTTP/1.1\r\n" + HOST + b"\r\n")
    await until(lambda: gate._waiters)
    reset(line.writer)
    await line.end.gone
    gate.set()
    async with asyncio.timeout(5):
        await made.wait()
    await until(lambda: stage.faults)
    stage.faults.clear()


def test_an_answer_to_a_client_that_has_just_left_is_dropped():
    """On uvloop, as nodes run: there it is an error to write to a connection that is gone."""

    async def leave():
        async with api_stage() as stage:
            gate = stage.node.gate = asyncio.Event()
            line = await Line(stage).open()
            line.writer.write(submit() + LIVE)
            await until(lambda: gate._waiters)
            line.end.transport.abort()
            gate.set()
            await line.end.gone
            line.writer.transport.abort()
            assert [] == stage.faults

    uvloop.run(leave())


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_client_that_resets_at_a_last_answer_is_no_fault(run):
    """As one does that expected TLS, between the answer and the end of writing."""

    class Resetting(Recorder):
        def write(self, data):
            super().write(data)
            self.client.close()

    async def scenario():
        async with api_stage() as stage:
            with socket.create_connection((stage.server.host, stage.server.port)) as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                await until(lambda: stage.server.connections)
                (end,) = stage.server.connections
                end.transport = Resetting(end.transport)
                end.transport.client = client
                client.sendall(b"\x16\x03\x01 hello")
                await end.gone
            assert [b"400"] == STATUS.findall(b"".join(end.transport.writes))
            assert [] == stage.faults

    run(scenario())


# Clients that ask for nothing, or too slowly


@pytest.mark.asyncio
async def test_an_idle_connection_is_closed(stage):
    """Not while a request is under way, and not before its time; empty lines begin no request."""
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
    """A body waits for the answer before it, and has all its time after that."""
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    line.end.data_received(submit() + submit()[:-5])
    line.end.data_received(submit()[-5:-3])
    let_pass(stage.server, 2 * ARRIVAL_TIMEOUT_S)
    stage.node.gate.set()
    assert [201] == await line.statuses(1)
    await until(lambda: line.end._begun_at is not None)
    let_pass(stage.server, ARRIVAL_TIMEOUT_S - 1)
    line.end.data_received(submit()[-3:])
    assert [201] == await line.statuses(1)
    await line.close()


@pytest.mark.asyncio
async def test_a_late_request_is_refused_after_the_answer_before_it(stage):
    """Else its client would take the refusal for that."""
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    line.end.data_received(submit() + b"GET /li")
    let_pass(stage.server, ARRIVAL_TIMEOUT_S)
    stage.node.gate.set()
    assert [201] == await line.statuses(1)
    await until(lambda: line.end._begun_at is not None)
    let_pass(stage.server, ARRIVAL_TIMEOUT_S)
    assert [b"408"] == STATUS.findall(await line.reader.read())
    await line.close()


@pytest.mark.asyncio
async def test_a_body_in_tiny_chunks_is_no_long_head(stage):
    """What frames a chunk does not count, and blank lines within one are white space of JSON."""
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
    """Ask for so many rows and read none; what the system does not keep waits."""
    line.reader._transport.pause_reading()
    client = line.writer.get_extra_info("socket")
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32_768)
    server = line.end.transport.get_extra_info("socket")
    server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32_768)
    line.writer.write(HISTORY.replace(b" HTTP", b"?limit=%d HTTP" % rows))
    await until(lambda: line.end.unread_since is not None)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_closing", [False, True])
async def test_client_that_does_not_read_is_disconnected(stage, *, is_closing):
    """To close waits until the client has read, which it need not ever do."""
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
    """Once more than the bound waits for all together, and no more of them than it takes."""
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
    """Its answers would wait in memory; whoever reads on has them."""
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


# How many there may be


@pytest.mark.asyncio
async def test_connections_leave_descriptors_to_the_node(stage):
    """One too many is turned away and costs the others nothing; where one goes there is room."""
    line = await Line(stage).open()
    admitted = line.end._service.admitted
    assert 0 < admitted.limit <= resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4
    admitted.limit = 1
    reader, writer = await asyncio.open_connection(stage.server.host, stage.server.port)
    with contextlib.suppress(ConnectionResetError):
        async with asyncio.timeout(5):
            assert b"" == await reader.read()
    writer.close()
    assert (await line.ask(submit())).startswith(b"HTTP/1.1 201 ")
    await line.close()
    await line.end.gone
    line = await Line(stage).open()
    assert (await line.ask(submit())).startswith(b"HTTP/1.1 201 ")
    await line.close()


@pytest.mark.asyncio
async def test_one_source_keeps_no_other_out(stage):
    """A newcomer takes the place of a connection at rest; whoever waits for an answer has it."""
    waiting, resting = [await Line(stage).open() for _ in range(2)]
    waiting.end._service.admitted.limit = 2
    assert (await resting.ask(LIVE)).startswith(b"HTTP/1.1 200 ")
    stage.node.gate = asyncio.Event()
    waiting.writer.write(submit())
    await until(lambda: waiting.end.job)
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
    """All is answered and read, and nothing has come since; a newcomer has a moment to ask."""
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


# The end of the server


@pytest.mark.asyncio
async def test_a_stop_takes_what_has_begun_to_arrive(stage):
    """A body of which a part is here is waited for, and answered as the last one."""
    line = await Line(stage).open()
    line.end.data_received(submit()[:-5])
    stopping = asyncio.ensure_future(stage.server.stop())
    await until(lambda: line.end._is_stopping)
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
async def test_a_stop_does_not_wait_for_ever(stage, monkeypatch, request_bytes, kind):
    """At the deadline there is one answer, the last one, and a submit is abandoned."""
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
        await until(call.done)
        assert call.cancelled()
    await line.close()


@pytest.mark.asyncio
async def test_answers_do_not_wait_for_acknowledgements(stage):
    """Connections have Nagle's algorithm off."""
    line = await Line(stage).open()
    accepted = line.end.transport.get_extra_info("socket")
    assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert TRANSACTIONS in submit()
    await line.close()


class Watch:
    """Whether a connection is freed."""

    def __init__(self, connection):
        self._freed = asyncio.Event()
        self._watched = weakref.ref(connection, lambda _: self._freed.set())

    async def expect_freed(self):
        """Soon, or the test fails."""
        async with asyncio.timeout(4):
            await self._freed.wait()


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
async def test_a_closed_connection_is_freed_at_once(stage, request_bytes, *, is_reset):
    """Nothing of it refers to itself: a node almost never collects cyclic garbage."""
    with no_collection():
        reader, writer = await asyncio.open_connection(stage.server.host, stage.server.port)
        writer.write(request_bytes)
        assert await reader.read(100)
        # The only one of a server that is new. A name would keep the connection alive.
        (watch,) = (Watch(each) for each in stage.server.connections)
        if is_reset:
            linger = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()
        await watch.expect_freed()


@pytest.mark.asyncio
@pytest.mark.parametrize("request_bytes", [RECEIPT, HISTORY])
async def test_a_client_that_leaves_while_it_is_read_for_is_freed(
    stage, monkeypatch, request_bytes
):
    """Nothing waits for a leader on its behalf. A cancelled task keeps what its frames know."""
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
        watch = Watch(line.end)
        writer = line.writer
        del line
        writer.write(request_bytes)
        await waiting.wait()
        reset(writer)
        await watch.expect_freed()
    async with asyncio.timeout(4):
        await ended.wait()
