"""Request ids in responses and error lines, and the log of slow requests."""

import asyncio
import math
import re
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from bitnexus.node.api.messages import tracing
from tests.node.http_line import (
    HISTORY,
    HOST,
    ID,
    LIVE,
    RECEIPT,
    WITH_ID,
    Line,
    iterate_until,
    reset,
    submit,
)
from tests.support.http_servers import http_client
from tests.support.in_process_cluster import running_cluster

pytestmark = pytest.mark.asyncio

TRACE = "0af7651916cd43dd8448eb211c80319d"
PARENT = f"00-{TRACE}-b7ad6b7169203331-01"
FIELDS = b"X-Request-Id: order-7\r\ntraceparent: %b\r\n" % PARENT.encode()
BATCH = b'{"transactions":[%b]}' % WITH_ID
PHASES = ("receive", "queue", "leader", "commit", "work")


def with_fields(request, fields=FIELDS):
    return request.replace(HOST, HOST + fields)


def id_in(response):
    (request_id,) = re.findall(
        rb"\r\nx-request-id: (.*)\r", response.partition(b"\r\n\r\n")[0] + b"\r"
    )
    return request_id.decode()


async def head_of(stage, request):
    line = await Line(stage).open()
    line.writer.write(request)
    head = await line.reader.readuntil(b"\r\n\r\n")
    await line.close()
    return head


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=100.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(tracing, "time", clock)
    return clock


@pytest.fixture
def logs():
    with capture_logs() as captured:
        yield captured


def phases_of(line):
    return {name: line[f"{name}_ms"] for name in PHASES if line[f"{name}_ms"]}


@pytest.mark.parametrize(
    "request_",
    [
        submit(),
        submit(BATCH),
        submit(b"{"),
        submit(b'{"transactions":[]}'),
        submit(b"").replace(b"Length: 0", b"Length: 999999999"),
        RECEIPT,
        HISTORY,
        LIVE.replace(b"GET", b"HEAD"),
        LIVE.replace(b"/livez", b"/missing"),
        LIVE.replace(b"/livez", b"/api/v1/ledger/events"),
    ],
)
async def test_every_response_has_the_id_of_its_request_or_a_new_id(stage, request_):
    assert "order-7" == id_in(await head_of(stage, with_fields(request_)))
    generated = {id_in(await head_of(stage, request_)) for _ in range(2)}
    assert [16, 16] == list(map(len, generated))


async def test_a_malformed_request_does_not_get_the_id_of_the_previous_request(stage):
    line = await Line(stage).open()
    assert "order-7" == id_in(await line.ask(with_fields(LIVE)))
    assert 16 == len(id_in(await line.ask(b"\1\r\n\r\n")))
    await line.close()


@pytest.mark.parametrize(
    "value", [b"", b"x" * 129, b"a b", b'a"', b"a=b", b"a\\n", b"a\tb", b"\xc3\xa9", b"a,b"]
)
async def test_an_unusable_request_id_is_replaced(stage, value):
    head = await head_of(stage, with_fields(LIVE, b"X-Request-Id: %b\r\n" % value))
    assert head.startswith(b"HTTP/1.1 200")
    assert re.fullmatch("[0-9a-f]{16}", id_in(head))


@pytest.mark.parametrize(
    ("value", "is_valid"),
    [
        (PARENT, True),
        (f"01{PARENT[2:]}-future", True),
        (f"{PARENT}-future", False),
        (f"ff{PARENT[2:]}", False),
        (PARENT.upper(), False),
        (PARENT[:-1], False),
        (PARENT.replace(TRACE, "0" * 32), False),
        (PARENT.replace("b7ad6b7169203331", "0" * 16), False),
        (f"{PARENT}\r\n folded", False),
    ],
)
async def test_only_a_valid_traceparent_gives_a_trace_id(value, is_valid):
    block = f"\r\nA: 1\r\nTraceParent: {value}\r\nB: 2\r\n\r\n".encode()
    expected = (b"\r\nA: 1\r\nB: 2\r\n\r\n", b"", TRACE.encode()) if is_valid else (block, b"", b"")
    assert expected == tracing.split_trace_fields(block)


async def test_traced_requests_share_their_authentication(stage):
    for number in range(5):
        fields = FIELDS.replace(b"-7", b"-%d" % number).replace(b"0af7", b"%04d" % number)
        await head_of(stage, with_fields(LIVE, fields))
    assert 1 == stage.server.service._find_sender.cache_info().misses


async def test_an_internal_error_is_logged_for_each_request_of_a_batch(stage, logs):
    stage.node.fault = RuntimeError("planted")
    lines = [await Line(stage).open() for _ in range(2)]
    for line, request in zip(lines, (with_fields(submit()), submit()), strict=True):
        line.end.data_received(request)
    ids = [id_in(await line.answer()) for line in lines]
    assert [("order-7", TRACE, stage.node.fault, None), (ids[1], None, None, "order-7")] == [
        tuple(map(one.get, ("request_id", "trace_id", "exc_info", "traceback_in"))) for one in logs
    ]
    stage.faults.clear()
    for line in lines:
        await line.close()


@pytest.mark.parametrize("body", [WITH_ID, BATCH])
@pytest.mark.parametrize(
    ("leader_since_s", "expected"),
    [
        (0, {"queue": 250, "commit": 1250}),
        (101.25, {"leader": 1250, "commit": 250}),
        (math.inf, {"leader": 1500}),
    ],
)
async def test_a_slow_write_is_logged_with_its_phases(
    stage, clock, logs, body, leader_since_s, expected
):
    stage.node.gate, stage.node.leader_since_s = asyncio.Event(), leader_since_s
    line = await Line(stage).open()
    line.end.data_received(with_fields(submit(body)))
    clock.now_s += 0.25
    await iterate_until(lambda: line.end.trace.transaction)
    clock.now_s += 1.25
    stage.node.gate.set()
    await line.answer()
    (logged,) = logs
    assert expected == phases_of(logged)
    assert {
        "event": "slow_request",
        "request_id": "order-7",
        "trace_id": TRACE,
        "client": "anybody",
        "route": "recordTransactions",
        "status": 201,
        "id": ID.decode(),
        "total_ms": 1500,
    }.items() <= logged.items()
    await line.close()


@pytest.mark.parametrize("request_", [RECEIPT, HISTORY])
@pytest.mark.parametrize(("seconds", "expected"), [(0.99, []), (2, [{"leader": 2000}])])
async def test_a_read_is_logged_if_the_barrier_is_slow(
    stage, clock, logs, monkeypatch, request_, seconds, expected
):
    async def read_barrier(**_):
        clock.now_s += seconds
        return stage.node.applied_index

    monkeypatch.setattr(stage.node, "read_barrier", read_barrier)
    await head_of(stage, request_)
    assert expected == list(map(phases_of, logs))


async def test_a_slow_upload_and_a_client_that_gives_up_are_logged(stage, clock, logs):
    stage.node.gate = asyncio.Event()
    line = await Line(stage).open()
    line.end.data_received(submit()[:-1])
    clock.now_s += 1
    line.end.data_received(submit()[-1:])
    await iterate_until(lambda: line.end.trace.transaction)
    clock.now_s += 2
    reset(line.writer)
    await line.end.gone
    (logged,) = logs
    assert ("disconnected", {"receive": 1000, "commit": 2000}) == (
        logged["status"],
        phases_of(logged),
    )


async def test_a_long_stream_and_an_idle_connection_are_not_slow(stage, clock, logs):
    for request in (LIVE, LIVE.replace(b"/livez", b"/api/v1/ledger/events")):
        line = await Line(stage).open()
        line.writer.write(request)
        assert (await line.reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        clock.now_s += 60
        reset(line.writer)
        await line.end.gone
    assert [] == logs


async def test_slow_requests_are_logged_at_a_limited_rate(stage, clock, logs):
    stage.server.service.slow_requests.threshold_s = 0
    line = await Line(stage).open()
    for count in (25, 2):
        for _ in range(count):
            await line.ask(LIVE)
        clock.now_s += 10
    assert [0] * 10 + [15, 0] == [one["suppressed"] for one in logs]
    await line.close()


async def test_a_payment_during_a_failover_has_waited_for_a_leader(tmp_path, logs):
    async with running_cluster(tmp_path) as cluster, http_client() as http:
        leader, node, _ = map(cluster.nodes.get, await cluster.leader_first())
        server = await cluster.serve(node.config.name)
        server.service.slow_requests.threshold_s = 0
        leader._parts.core.loop._send = lambda *_: False
        for _ in range(2):
            url = f"{server.url}/api/v1/ledger/transactions?timeout_ms=60000"
            response = await http.post(url, json={"user_id": "a", "kind": "b", "payload": 1})
            assert 201 == response.status_code
    during, after = (one for one in logs if one["event"] == "slow_request")
    assert during["leader_ms"] > 0
    assert (0, response.json()["id"]) == (after["leader_ms"], after["id"])
