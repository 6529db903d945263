"""The client port's responses, and their agreement with HTTP, with an in-memory node."""

import asyncio
import gc
import weakref

import msgspec
import pytest

from bitnexus.consensus.block import MAX_TRANSACTION_BYTES, encode_transaction
from bitnexus.node.api.messages.problems import TYPE_PREFIX
from bitnexus.node.api.zmq_port.validation import BatchValidator
from bitnexus.node.protocol.batch_limits import MAX_BATCH_TRANSACTIONS
from bitnexus.node.protocol.input.uuid7 import new_transaction_id
from bitnexus.node.protocol.outcomes import NodeFailedError, Refusal, RefusalReason, Wait
from bitnexus.node.protocol.port_messages import (
    MIN_TRANSACTION_BYTES,
    AcceptedResult,
    LookUp,
    NotFoundResult,
    ProblemResult,
    ReceiptResult,
    Submit,
    encode_requests,
)
from tests.node.port_stage import PortStage, RawClient, port_stage
from tests.support.http_servers import http_api, http_client
from tests.support.waiting import spin_until

pytestmark = pytest.mark.asyncio


def new_raw(user_id="alice", *, kind="deposit", payload=1, identifier=b""):
    """Return a transaction's canonical bytes."""
    return encode_transaction(
        transaction_id=identifier or new_transaction_id(),
        user_id=user_id,
        kind=kind,
        payload=payload,
    )


def submit(number, *raws, wait=Wait.COMMITTED, timeout_ms=5_000):
    return Submit(number, wait, timeout_ms, raws)


async def outcomes_of(stage, request):
    """Send requests from a new client and return the outcomes."""
    async with RawClient(stage) as client:
        await client.shake_hands()
        client.request(request)
        return (await client.answers_to(1))[request.number].outcomes


async def refusal_of(stage, request):
    """Return the only refusal that a client receives."""
    (outcome,) = await outcomes_of(stage, request)
    assert isinstance(outcome, ProblemResult)
    return outcome


async def test_single_submits_of_one_iteration_are_one_call_of_the_node(stage):
    """Each response has its request's number, and another timeout makes another call."""
    raws = [new_raw() for _ in range(5)]
    async with RawClient(stage) as client:
        await client.shake_hands()
        requests = [submit(10 + place, raw) for place, raw in enumerate(raws[:4])]
        client.request(*requests, submit(14, raws[4], timeout_ms=77))
        answers = await client.answers_to(5)
    assert [(raws[:4], Wait.COMMITTED, 5.0), (raws[4:], Wait.COMMITTED, 0.077)] == [
        (list(one), wait, timeout_s) for one, wait, timeout_s in stage.node.submits
    ]
    for number, raw in enumerate(raws, start=10):
        (outcome,) = answers[number].outcomes
        assert raw == stage.node.blocks[outcome.index].transactions[outcome.position]


async def test_a_batch_has_an_outcome_for_each_in_its_order(stage):
    """A duplicate transaction gets the same receipt twice."""
    raws = [new_raw() for _ in range(300)]
    raws[200] = raws[100]
    outcomes = await outcomes_of(stage, submit(1, *raws))
    ids = [outcome.id for outcome in outcomes if isinstance(outcome, ReceiptResult)]
    assert [raw[3:19] for raw in raws] == ids
    assert outcomes[100] == outcomes[200]


async def test_accepted_is_answered_without_a_receipt(stage):
    raw = new_raw()
    assert (AcceptedResult(raw[3:19]),) == await outcomes_of(
        stage, submit(1, raw, wait=Wait.ACCEPTED)
    )


async def test_lookups_report_recorded_pending_and_unknown(stage):
    raw, pending = new_raw(), new_transaction_id()
    receipt = await outcomes_of(stage, submit(1, raw))
    stage.node.pending.add(pending)
    for wanted, expected in (
        (raw[3:19], receipt),
        (pending, (AcceptedResult(pending),)),
        (bytes(16), (NotFoundResult(),)),
    ):
        for is_linearizable in (True, False):
            request = LookUp(1, wanted, is_linearizable, 1_000)
            assert expected == await outcomes_of(stage, request)


async def test_only_a_linearizable_lookup_is_refused_without_a_leader(stage):
    stage.node.leader = None
    refused = await refusal_of(stage, LookUp(1, bytes(16), is_linearizable=True, timeout_ms=20))
    assert ("no-leader", 1) == (refused.problem, refused.retry_after_s)
    local = LookUp(1, bytes(16), is_linearizable=False, timeout_ms=20)
    assert (NotFoundResult(),) == await outcomes_of(stage, local)


async def test_the_timeout_of_a_look_up_includes_its_wait_in_the_queue(stage, monkeypatch):
    monkeypatch.setattr(stage.node, "receipt_status", lambda _: asyncio.Event().wait())
    async with RawClient(stage) as client:
        await client.shake_hands()
        client.request(*(LookUp(number, bytes(16), False, 100) for number in range(1_000)))
        responses = await client.answers_to(1_000)
    assert {"unavailable"} == {one.outcomes[0].problem for one in responses.values()}


async def test_full_node_refuses_with_a_retry_hint_before_validation(stage):
    stage.node.is_full = True
    for raws in ((b"\xc1" * 30,), (new_raw("alice"), b"\xc1" * 30)):
        refused = await refusal_of(stage, submit(1, *raws))
        assert refused.problem == "queue-full"
        assert refused.retry_after_s is not None
    assert [] == stage.node.submits
    stage.node.is_full = False
    (outcome,) = await outcomes_of(stage, submit(2, new_raw("alice")))
    assert isinstance(outcome, ReceiptResult)


async def http_problem(stage, document):
    """Return the problem that the same node's HTTP API responds with."""
    async with http_api(stage.node) as server, http_client(server.url) as http:
        response = await http.post("/api/v1/ledger/transactions", json=document)
    return response.json()


@pytest.mark.parametrize("reason", RefusalReason)
@pytest.mark.parametrize("retry_after_s", [None, 3])
async def test_refusals_match_http(stage, reason, retry_after_s, monkeypatch):
    """The problem, detail and retry delay are equal, apart from the delay's jitter."""
    monkeypatch.setattr("random.randint", lambda low, high: low + high)
    stage.node.refusals[b"mallory"] = Refusal(b"", reason, "because", retry_after_s)
    refused = await refusal_of(stage, submit(1, new_raw("mallory")))
    problem = await http_problem(stage, {"user_id": "mallory", "kind": "deposit", "payload": 1})
    expected = (problem["type"], problem["detail"], problem.get("retry_after_s"))
    assert expected == (TYPE_PREFIX + refused.problem, refused.detail, refused.retry_after_s)


async def test_stopped_node_refuses_and_keeps_the_connection(stage):
    stage.node.fault = NodeFailedError("the disk is gone")
    async with RawClient(stage) as client:
        await client.shake_hands()
        client.request(submit(1, new_raw()), submit(2, new_raw(), new_raw()))
        answers = await client.answers_to(2)
        expected = (ProblemResult("unavailable", "the disk is gone", None, 1),)
        assert [expected, expected] == [answers[number].outcomes for number in (1, 2)]
        stage.node.fault = None
        client.request(submit(3, new_raw()))
        assert isinstance((await client.answers_to(1))[3].outcomes[0], ReceiptResult)


TWO = new_transaction_id()


@pytest.mark.parametrize(
    ("raws", "problem", "path", "detail"),
    [
        ([], "invalid-content", "$.transactions", "must not be empty"),
        ([bytes(24)], "invalid-content", "$", "Expected `array`"),
        ([new_raw()[:-1]], "invalid-content", "$", "truncated"),
        ([new_raw() + b"\0"], "invalid-content", "$", "trailing"),
        ([new_raw(), new_raw() + b"\0"], "invalid-content", "$.transactions[1]", "trailing"),
        ([new_raw(kind="membership")], "invalid-content", "$.kind", "is reserved"),
        (
            [new_raw(), new_raw(kind="genesis")],
            "invalid-content",
            "$.transactions[1].kind",
            "cluster",
        ),
        ([bytes(MAX_TRANSACTION_BYTES + 1)], "too-large", "$", "the limit is 65536"),
        (
            [bytes(24)] * (MAX_BATCH_TRANSACTIONS + 1),
            "too-large",
            "$.transactions",
            "the limit is 10000",
        ),
        ([bytes(64 << 10)] * 129, "too-large", "$.transactions", "8388608 bytes"),
        (
            [new_raw(identifier=TWO), new_raw(), new_raw(identifier=TWO, payload=2)],
            "invalid-content",
            "$.transactions[2].id",
            "is also used by $.transactions[0]",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_invalid_request_is_refused_whole(stage, raws, problem, path, detail):
    """The refusal locates the error, and no part of the request reaches the node."""
    refused = await refusal_of(stage, submit(1, *raws))
    assert (problem, path) == (refused.problem, refused.path)
    assert detail in refused.detail
    assert 0 == stage.node.recorded


@pytest.mark.parametrize("count", [1, 3])
async def test_ambiguous_name_is_accepted_only_for_retries(stage, count):
    """A transaction that an earlier release recorded under that name keeps its receipt."""
    raws = [*[new_raw()] * (count - 1), new_raw("cluster")]
    path = "$.user_id" if count == 1 else f"$.transactions[{count - 1}].user_id"
    refused = await refusal_of(stage, submit(1, *raws))
    assert ("invalid-content", path) == (refused.problem, refused.path)
    assert 0 == stage.node.recorded
    receipts = stage.node.seal(raws[-1:])
    assert receipts or stage.node.blocks
    outcomes = await outcomes_of(stage, submit(2, *raws))
    assert [ReceiptResult] * count == [type(outcome) for outcome in outcomes]


async def test_batch_is_validated_in_slices():
    """Slices are bounded by count and bytes, are never empty, and preserve error positions."""
    raws = [new_raw() for _ in range(10)]
    examination = BatchValidator(submit(1, *raws, b"x", *raws))
    assert (4, 4 * len(raws[0])) == examination.advance(4, 1_000_000)
    assert (1, len(raws[0])) == examination.advance(4, 1)
    assert not examination.is_done
    examination.advance(100, 1_000_000)
    assert examination.is_done
    assert "$.transactions[10]" == examination.problem.errors[0].path


async def test_answers_go_to_the_connection_that_asked(stage):
    """This holds even if two clients use the same routing id and request numbers."""
    claimed = b"\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\x03me!"
    raws = [new_raw("alice"), new_raw("bob")]
    async with RawClient(stage) as alice, RawClient(stage) as bob:
        for client in (alice, bob):
            await client.greet()
            client.send(client.curve.initiate(claimed))
            client.curve.take_ready(await client.frame())
        for client, raw in zip((alice, bob), raws, strict=True):
            client.request(submit(1, raw))
        for client, raw in zip((alice, bob), raws, strict=True):
            (outcome,) = (await client.answers_to(1))[1].outcomes
            assert isinstance(outcome, ReceiptResult)
            assert raw[3:19] == outcome.id


async def test_closed_connection_is_freed_without_the_garbage_collector(stage):
    """A node almost never collects cyclic garbage."""
    gc.collect()
    gc.disable()
    try:
        async with RawClient(stage) as client:
            await client.shake_hands()
            client.request(LookUp(1, bytes(16), is_linearizable=False, timeout_ms=1_000))
            await client.answers_to(1)
            (connection,) = map(weakref.ref, stage.port._connections)
        await spin_until(lambda: connection() is None)
    finally:
        gc.enable()


async def test_call_of_a_disconnected_client_is_abandoned(stage):
    stage.node.gate = asyncio.Event()
    async with RawClient(stage) as client:
        await client.shake_hands()
        client.request(submit(1, new_raw()))
        await spin_until(lambda: bool(stage.node.calls))
    (call,) = stage.node.calls.values()
    await asyncio.wait({call}, timeout=20)
    assert call.cancelled()


async def test_shutdown_finishes_requests_in_flight_and_accepts_no_new_ones():
    async with port_stage(limits=PortStage.limits(stop_s=20)) as stage:
        stage.node.gate = asyncio.Event()
        async with RawClient(stage) as client:
            await client.shake_hands()
            client.request(submit(1, new_raw()))
            await spin_until(lambda: bool(stage.node.calls))
            stopping = asyncio.create_task(stage.port.stop())
            await asyncio.sleep(0)
            client.request(submit(2, new_raw()))
            stage.node.gate.set()
            answers = await client.answers_to(1)
            assert isinstance(answers[1].outcomes[0], ReceiptResult)
            assert b"" == await client.ended()
            await stopping
        assert 1 == stage.node.recorded


async def test_shutdown_finishes_running_and_queued_lookups(monkeypatch):
    async with port_stage(limits=PortStage.limits(stop_s=20)) as stage:
        gate, found = asyncio.Event(), stage.node.receipt_status

        async def look_slowly(identifier):
            await gate.wait()
            return await found(identifier)

        monkeypatch.setattr(stage.node, "receipt_status", look_slowly)
        async with RawClient(stage) as client:
            await client.shake_hands()
            client.request(LookUp(1, bytes(16), False, 1_000), LookUp(2, bytes(16), False, 1_000))
            await spin_until(lambda: bool(stage.port.requests))
            (connection,) = stage.port._connections
            await spin_until(lambda: connection._look_up_task is not None)
            stopping = asyncio.create_task(stage.port.stop())
            await asyncio.sleep(0)
            gate.set()
            assert {1, 2} == set(await client.answers_to(2))
            await stopping


@pytest.mark.parametrize("fault", [RuntimeError("ours"), AssertionError()])
async def test_internal_error_closes_only_its_connection(fault):
    """The error is logged and counted, and reaches neither the event loop nor the node."""
    async with port_stage() as stage:
        async with RawClient(stage) as victim, RawClient(stage) as other:
            await victim.shake_hands()
            await other.shake_hands()
            stage.node.fault = fault
            victim.request(submit(1, new_raw()))
            assert b"" == await victim.ended()
            stage.node.fault = None
            other.request(submit(1, new_raw()))
            assert isinstance((await other.answers_to(1))[1].outcomes[0], ReceiptResult)
        assert 1 == stage.port.dropped.pop("node_fault")


async def test_error_while_responding_does_not_reach_the_node(monkeypatch):
    """The callback runs in the node's loop, where an exception would stop the node."""

    def fail(_):
        raise RuntimeError("ours")

    async with port_stage() as stage:
        monkeypatch.setattr("bitnexus.node.api.zmq_port.connection.outcome_fields", fail)
        async with RawClient(stage) as client:
            await client.shake_hands()
            client.request(submit(1, new_raw()))
            assert b"" == await client.ended()
        (call,) = stage.node.calls.values()
        await call
        assert 1 == stage.port.dropped.pop("node_fault")


async def test_shortest_transaction_is_accepted(stage):
    shortest = new_raw("a", kind="k")
    assert MIN_TRANSACTION_BYTES == len(shortest)
    (outcome,) = await outcomes_of(stage, submit(1, shortest))
    assert isinstance(outcome, ReceiptResult)


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (
            [2, [[1, 7, "committed", 1_000, []]]],
            "$[0]: must be 1, the protocol version that this node supports",
        ),
        ([1, [[1, 7, "soon", 1_000, []]]], "$[1][0][2]: Invalid enum value 'soon'"),
        ([1, [[1, 7, "committed", 0, []]]], "$[1][0][3]: Expected `int` >= 1"),
        (
            [1, [[1, 7, "committed", 1_000, [b"short"]]]],
            "$[1][0][4][0]: Expected `bytes` of length >= 24",
        ),
        ([1, [[2, 7, b"no id", True, 1_000]]], "$[1][0][2]: Expected `bytes` of length >= 16"),
        ([1, [[3, 7]]], "$[1][0][0]: Invalid value 3"),
    ],
)
async def test_invalid_message_gets_an_error_and_keeps_the_connection(stage, message, reason):
    async with RawClient(stage) as client:
        await client.shake_hands()
        client.send(client.curve.message(msgspec.msgpack.encode(message)))
        (answer,) = await client.answers()
        assert 7 == answer.number
        (outcome,) = answer.outcomes
        assert ("invalid-content", reason) == (outcome.problem, outcome.detail)
        assert await client.is_served()
    assert 0 == stage.node.recorded


async def test_message_that_is_not_a_list_of_requests_is_dropped(stage):
    """There is no request number to respond to."""
    good = encode_requests([submit(1, new_raw())])
    for message in (b"", b"x", good + b"x", good[:-1], b"\x92\x01\x90"):
        async with RawClient(stage) as client:
            await client.shake_hands()
            client.send(client.curve.message(message))
            assert b"" == await client.ended()
    assert 5 == stage.port.dropped["undecodable"]
    assert 0 == stage.node.recorded
