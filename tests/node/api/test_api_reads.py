"""The calls that read: history, receipts, blocks, cluster, health and metrics."""

import json
import uuid
from dataclasses import replace
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families

from bitnexus.consensus.block import Header, encode_transaction
from bitnexus.node import VERSION
from bitnexus.node.api.handlers.context import ApiRequest
from bitnexus.node.api.handlers.history_query import CursorError, decode_cursor, encode_cursor
from bitnexus.node.api.handlers.reads import HISTORY_PARAMETERS, read_block, read_history
from bitnexus.node.api.messages.query import parse_query
from bitnexus.node.api.messages.reply import encode_json
from bitnexus.node.api.messages.serializers import receipt_bodies, receipts_body, time_text
from bitnexus.node.books import queries as reading
from bitnexus.node.books.read_budget import RETURNED_BYTES
from bitnexus.node.protocol.outcomes import (
    CheckpointStatus,
    HealthSummary,
    HistoryPart,
    HistoryRow,
    MemberHealth,
    MemberState,
    NodeFailedError,
    NodeReceipt,
    VerdictState,
)
from bitnexus.node.protocol.receipts import receipt_shape
from bitnexus.node.protocol.shapes import BatchAnswer
from bitnexus.node.runtime.node import Node
from bitnexus.storage.index.recent import Place
from tests.node.api.route_cases import READS
from tests.node.api_fixture import TRANSACTIONS, api_stage, problem_of
from tests.node.loop_turns import turns_during
from tests.node.real_nodes import cluster_folders

ID = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"


def path_of(path):
    """Fill each parameter of a route's path with a sample value."""
    return path.format(user_id="alice", id=ID, index="0", name="none.css", account="ada")


# History


@pytest.mark.parametrize(("order", "sign"), [("desc", -1), ("asc", 1)])
@pytest.mark.asyncio
async def test_pages_follow_each_other(stage, order, sign):
    """Every row is on one page, also where rows of one block fall on two; no page is empty."""
    body = {"transactions": [{"user_id": "alice", "kind": "k", "payload": n} for n in range(3)]}
    for _ in range(2):
        await stage.http.post(TRANSACTIONS, json=body)
    pages = await stage.pages(f"{TRANSACTIONS}/alice", limit="2", order=order)
    assert [2, 2, 2] == [len(page["transactions"]) for page in pages]
    seen = [(row["index"], row["position"]) for page in pages for row in page["transactions"]]
    places = [(index, position) for index in (1, 2) for position in range(3)]
    assert places[::sign] == seen


@pytest.mark.asyncio
async def test_an_unnormalized_name_is_refused(stage):
    """The error suggests the normalized spelling."""
    await stage.record("Zo\u00eb")
    answer = await stage.get(f"{TRANSACTIONS}/{quote('Zoe' + chr(0x308))}")
    assert "write it as" in problem_of(answer, 400, "invalid-request")["detail"]


@pytest.mark.parametrize(
    ("encoded", "status", "name"),
    [
        ("", 404, "not-found"),
        ("a/b", 404, "not-found"),
        ("%FF", 400, "invalid-request"),
        ("%ED%A0%80", 400, "invalid-request"),
        ("%zz", 400, "invalid-request"),
        ("%4", 400, "invalid-request"),
        ("a%00b", 400, "invalid-request"),
        ("u" * 257, 400, "invalid-request"),
        (quote("\N{SNOWMAN}" * 86), 400, "invalid-request"),
    ],
)
@pytest.mark.asyncio
async def test_invalid_user_id_is_refused(stage, encoded, status, name):
    """A missing user id gives 404, and a malformed user id gives 400."""
    target = stage.http.build_request("GET", f"{TRANSACTIONS}/x")
    target.url = target.url.copy_with(raw_path=f"{TRANSACTIONS}/{encoded}".encode())
    problem_of(await stage.http.send(target), status, name)


@pytest.mark.parametrize(
    ("parameters", "path"),
    [
        ({"limit": "0"}, "query.limit"),
        ({"limit": "1001"}, "query.limit"),
        ({"limit": "ten"}, "query.limit"),
        ({"order": "up"}, "query.order"),
        ({"consistency": "eventual"}, "query.consistency"),
        ({"timeout_ms": "0"}, "query.timeout_ms"),
        ({"after": ""}, "query.after"),
        ({"after": "1"}, "query.after"),
        ({"after": "A" * 22}, "query.after"),
        ({"after": "\N{SNOWMAN}" * 22}, "query.after"),
        ({"after": "*" * 22}, "query.after"),
        ({"before": "1"}, "query.before"),
        ({"min_index": str(1 << 63)}, "query.min_index"),
    ],
)
@pytest.mark.asyncio
async def test_a_bad_history_parameter_is_named(stage, parameters, path):
    response = await stage.get(f"{TRANSACTIONS}/alice", **parameters)
    problem = problem_of(response, 400, "invalid-request")
    assert [path] == [fault["path"] for fault in problem["errors"]]


@given(st.integers(0, 2**40 - 1), st.integers(0, 2**16 - 1), st.text(min_size=1, max_size=8))
def test_a_cursor_round_trips(index, position, user):
    user = user.encode("utf-8", "replace").decode()
    place = Place(index, position)
    assert place == decode_cursor(encode_cursor(place, user), user)


@given(st.integers(0, 21), st.sampled_from("AQgwz09-_+/= \n\N{SNOWMAN}"))
def test_a_cursor_that_was_altered_is_refused(at, letter):
    """Changing any one character is detected, including the spare bits of the last."""
    cursor = encode_cursor(Place(7, 3), "alice")
    altered = cursor[:at] + letter + cursor[at + 1 :]
    if altered != cursor:
        with pytest.raises(CursorError):
            decode_cursor(altered, "alice")


def test_a_cursor_of_another_user_is_refused():
    """Accepting it would silently skip rows."""
    with pytest.raises(CursorError, match="for this user"):
        decode_cursor(encode_cursor(Place(7, 3), "bob"), "alice")


@pytest.mark.parametrize("path", [f"{TRANSACTIONS}/alice", f"/api/v1/ledger/receipts/{ID}"])
@pytest.mark.asyncio
async def test_linearizable_reads_need_a_leader(stage, path):
    """The 503 response suggests a local read, which still works."""
    stage.node.leader = None
    response = await stage.get(path, timeout_ms="1500")
    detail = problem_of(response, 503, "no-leader")["detail"]
    assert "within 1.5 s" in detail
    assert "consistency=local" in detail
    assert "1" == response.headers["retry-after"]
    assert (await stage.get(path, consistency="local")).status_code == 200


# Receipts


@pytest.mark.parametrize(
    ("text", "status"),
    [
        ("7", "unknown"),
        (ID + "0", "unknown"),
        ("zz" + ID[2:], "unknown"),
        (f"%7B{ID}%7D", "committed"),
        (f"urn:uuid:{ID}", "committed"),
    ],
)
@pytest.mark.asyncio
async def test_text_is_a_text_id_unless_it_spells_a_uuid(stage, text, status):
    await stage.record(id=ID)
    response = await stage.get(f"/api/v1/ledger/receipts/{text}")
    assert (200, status) == (response.status_code, response.json()["status"])


@pytest.mark.parametrize("text", ["%FF", "x" * 257])
@pytest.mark.asyncio
async def test_invalid_transaction_id_is_refused(stage, text):
    response = await stage.get(f"/api/v1/ledger/receipts/{text}")
    problem = problem_of(response, 400, "invalid-request")
    assert ["path.id"] == [fault["path"] for fault in problem["errors"]]


# Blocks


@pytest.mark.asyncio
async def test_a_block_shows_every_field_of_its_header(stage):
    """The response also has the hash, the signature and the transactions."""
    await stage.record(payload={"n": 2**64 - 1}, id=ID)
    shown = (await stage.get("/api/v1/ledger/blocks/1")).json()
    block = stage.node.blocks[1]
    for name in Header.__struct_fields__:
        value = getattr(block.header, name)
        assert shown[name] == (value.hex() if isinstance(value, bytes) else value)
    assert (block.hash.hex(), block.signature.hex()) == (shown["hash"], shown["signature"])
    assert shown["timestamp"] == time_text(block.timestamp_us)
    transaction = {"id": ID, "user_id": "alice", "kind": "deposit", "payload": {"n": 2**64 - 1}}
    assert [transaction] == shown["transactions"]


@pytest.mark.parametrize(
    ("index", "status", "name"),
    [
        ("1", 404, "not-found"),
        ("9" * 19, 404, "not-found"),
        ("9" * 20, 400, "invalid-request"),
        ("-1", 400, "invalid-request"),
        ("first", 400, "invalid-request"),
        ("%D9%A1", 400, "invalid-request"),
    ],
)
@pytest.mark.asyncio
async def test_a_block_that_is_not_there(stage, index, status, name):
    """An index past the end gives 404, and a malformed index gives 400."""
    problem_of(await stage.get(f"/api/v1/ledger/blocks/{index}"), status, name)


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ({}, [0, 1, 2, 3]),
        ({"limit": "2"}, [2, 3]),
        ({"first": "1", "limit": "2"}, [1, 2]),
        ({"first": "3"}, [3]),
        ({"first": "4"}, []),
    ],
)
@pytest.mark.asyncio
async def test_blocks_come_in_order(stage, parameters, expected):
    """The list has the latest blocks, or starts at an index. It omits transactions."""
    for _ in range(3):
        await stage.record()
    page = (await stage.get("/api/v1/ledger/blocks", **parameters)).json()
    assert expected == [block["index"] for block in page["blocks"]]
    assert 3 == page["last_index"]
    assert all("transactions" not in block for block in page["blocks"])


# Cluster, health and metrics


@pytest.mark.asyncio
async def test_the_cluster_is_shown(stage):
    """The view includes roles, catch-up progress, alarms and the PostgreSQL status."""
    stage.node.alarms = ("NOSPACE",)
    stage.node.checkpoint = CheckpointStatus(-1, 1, 0, "connection refused")
    stage.node.catching_up_to = 70
    stage.node.verdict = HealthSummary(VerdictState.DEGRADED, "node1 has 1 alarm")
    stage.node.health = MemberHealth(MemberState.IN_STEP, 0, 0, 0, 5, 9, ("NOSPACE",), VERSION)
    stage.node.transactions_per_second = (12.5, 0.0)
    member = {
        "name": "node1",
        "public_key": stage.node.member.public_key.hex(),
        "role": "leader",
        "peer": "127.0.0.1:7001",
        "http": "127.0.0.1:8001",
        "match_index": 0,
        "state": "in step",
        "silent_s": 0,
        "applied_index": 0,
        "behind_blocks": 0,
        "disk_free_bytes": 5,
        "disk_total_bytes": 9,
        "alarms": ["NOSPACE"],
        "version": VERSION,
    }
    assert {
        "cluster_id": stage.node.cluster_id.hex(),
        "incarnation": stage.node.cluster_id.hex(),
        "name": "test",
        "node": "node1",
        "role": "leader",
        "leader": "node1",
        "term": 1,
        "last_index": 0,
        "commit_index": 0,
        "applied_index": 0,
        "catching_up_to": 70,
        "date_indexed_index": None,
        "bulk_copy": None,
        "audit": None,
        "members": [member],
        "alarms": ["NOSPACE"],
        "checkpoint": {
            "index": -1,
            "lag_blocks": 1,
            "rows_per_second": 0,
            "last_error": "connection refused",
        },
        "version": VERSION,
        "verdict": {"state": "degraded", "text": "node1 has 1 alarm"},
        "transactions_per_second": [12.5, 0.0],
        "write_nodes": [],
        "backup": None,
        "chain_format": 1,
        "recovery_key": None,
    } == (await stage.get("/api/v1/cluster")).json()


@pytest.mark.asyncio
async def test_learner_is_ready_unless_the_probe_requires_a_voter(stage):
    assert 200 == (await stage.get("/readyz", voter="true")).status_code
    status = stage.node.status()
    learners = tuple(replace(one, role="learner") for one in status.members)
    stage.node.status = lambda: replace(status, members=learners)
    assert 200 == (await stage.get("/readyz")).status_code
    refusal = problem_of(await stage.get("/readyz", voter="true"), 503, "unavailable")
    assert "the node is not a voter" == refusal["detail"]


@pytest.mark.asyncio
async def test_a_node_is_ready_with_a_leader_and_nothing_left_to_apply(stage):
    """A node that is leaderless, behind or stopped is live but not ready."""
    assert {"status": "ready"} == (await stage.get("/readyz")).json()
    stage.node.leader = None
    assert "no leader" in problem_of(await stage.get("/readyz"), 503, "unavailable")["detail"]
    stage.node.leader, stage.node.commit_ahead = "node1", 2
    assert "2 blocks" in problem_of(await stage.get("/readyz"), 503, "unavailable")["detail"]
    assert {"status": "live"} == (await stage.get("/livez")).json()
    stage.node.commit_ahead, stage.node.obstacle = 0, "REMOVED: block 7"
    removed = problem_of(await stage.get("/readyz"), 503, "unavailable")
    assert "REMOVED: block 7" == removed["detail"]
    stage.node.failed = NodeFailedError("disk")
    assert "disk" in problem_of(await stage.get("/readyz"), 503, "unavailable")["detail"]
    assert "disk" in problem_of(await stage.get("/livez"), 503, "unavailable")["detail"]


@pytest.mark.asyncio
async def test_metrics_are_what_prometheus_reads(stage):
    """The metrics include the node's counters and gauges, and HTTP responses by status."""
    await stage.get("/nowhere")
    await stage.record()
    text = (await stage.get("/metrics")).text
    families = {family.name: family for family in text_string_to_metric_families(text)}
    applied = families["bitnexus_transactions_applied"]
    assert ("counter", 7) == (applied.type, applied.samples[0].value)
    queue = families["bitnexus_queue"]
    assert ("gauge", 3) == (queue.type, queue.samples[0].value)
    answers = families["bitnexus_http_answers"].samples
    assert {"404": 1, "201": 1} == {sample.labels["status"]: sample.value for sample in answers}


# Every route alike


@pytest.mark.asyncio
async def test_unknown_parameters_are_refused(stage):
    for route in READS:
        response = await stage.get(path_of(route.path), colour="red")
        problem = problem_of(response, 400, "invalid-request")
        assert "query.colour" == problem["errors"][0]["path"]


@pytest.mark.asyncio
async def test_an_internal_error_in_a_read_gives_500_and_is_reported(stage, monkeypatch):
    fault = ZeroDivisionError("a secret")

    def fail():
        raise fault

    monkeypatch.setattr(stage.node, "status", fail)
    assert "secret" not in problem_of(await stage.get("/api/v1/cluster"), 500, "internal")["detail"]
    assert [fault] == stage.faults
    stage.faults.clear()


@pytest.mark.parametrize("moment", [0, 1, 999_999, 1_700_000_000_123_456, 253_402_300_799_999_999])
def test_times_always_have_six_digits(moment):
    """This holds for whole seconds and up to the end of the year 9999."""
    text = time_text(moment)
    assert (27, "Z") == (len(text), text[-1])
    assert f"{moment % 1_000_000:06}" == text[20:26]


@pytest.mark.parametrize("query", [b"limit=7", b"limit=7&", b"&limit=7", b"limit=7&&order=asc"])
def test_empty_query_parts_are_ignored(query):
    assert 7 == parse_query(query, HISTORY_PARAMETERS).integer("limit")


_BLOCKS = st.tuples(
    st.integers(0, 2**40), st.binary(min_size=32, max_size=32), st.integers(0, 2**50)
)


@given(
    st.lists(_BLOCKS, min_size=1, max_size=3, unique_by=lambda block: block[1]),
    st.lists(
        st.tuples(st.binary(min_size=16, max_size=16), st.integers(0, 2), st.integers(0, 1999)),
        max_size=6,
    ),
)
def test_receipts_are_written_as_they_are_encoded(blocks, rows):
    receipts = []
    for identifier, chosen, position in rows:
        index, block_hash, timestamp_us = blocks[chosen % len(blocks)]
        receipts.append(NodeReceipt(identifier, index, position, block_hash, timestamp_us))
    answer = BatchAnswer(receipts=[receipt_shape(one) for one in receipts])
    assert encode_json(answer) == receipts_body(receipts)
    assert list(map(encode_json, answer.receipts)) == receipt_bodies(receipts)


BLOCKS = "/api/v1/ledger/blocks/"


@pytest.mark.asyncio
async def test_a_block_is_found_by_its_hash_over_http():
    async with api_stage() as stage:
        receipt = await stage.record()
        by_index = await stage.get(BLOCKS + str(receipt["index"]))
        for text in (receipt["block_hash"], receipt["block_hash"].upper()):
            assert by_index.json() == (await stage.get(BLOCKS + text)).json()
        problem_of(await stage.get(BLOCKS + "0" * 64), 404, "not-found")
        problem_of(await stage.get(BLOCKS + "0" * 63), 400, "invalid-request")


@pytest.mark.asyncio
async def test_a_node_finds_every_block_of_its_chain_by_its_hash(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "SEARCHED_HEADERS", 3)
    (config,) = cluster_folders(tmp_path, 1)
    async with Node(config) as node:
        for number in range(9):
            await node.record_transaction(user_id="ada", kind="deposit", payload=number)
        for index in range(node.applied_index + 1):
            block = await node.block(index)
            assert block == await node.find_block(block.hash)
            for other in (block.header.history_root, block.header.transactions_root):
                assert await node.find_block(other) is None


@pytest.mark.parametrize(
    ("rows", "payload_bytes", "expected_pages"),
    [(300, 60_000, 5), (400, 16_750, 2)],
    ids=["within a piece", "with the last row of a piece"],
)
@pytest.mark.asyncio
async def test_a_page_ends_before_it_is_too_large(stage, rows, payload_bytes, expected_pages):
    """A request for 1,000 large rows returns a few megabytes and a cursor."""
    raws = [
        encode_transaction(
            transaction_id=uuid.uuid4().bytes,
            user_id="alice",
            kind="k",
            payload="x" * payload_bytes,
        )
        for _ in range(rows)
    ]
    for first in range(0, rows, 15):
        stage.node.seal(raws[first : first + 15])
    pages = await stage.pages(f"{TRANSACTIONS}/alice", limit="1000")
    counts = [len(page["transactions"]) for page in pages]
    assert max(counts) * payload_bytes <= RETURNED_BYTES + payload_bytes + 100
    assert (rows, expected_pages) == (sum(counts), len(pages))


async def turns_of_the_loop_during(answer):
    """Return the number of event-loop iterations until the response, and its decoded body."""
    turns, reply = await turns_during(answer)
    return turns, json.loads(reply.body)


NESTED = [[]] * 65_000
"""A payload that takes 70 times more memory as Python objects than encoded."""


@pytest.mark.asyncio
async def test_a_large_page_does_not_hold_the_loop(stage, monkeypatch):
    """The handler yields to the event loop between rows."""
    raw = encode_transaction(transaction_id=bytes(16), user_id="a", kind="k", payload=NESTED)

    async def select(*_, **__):
        return HistoryPart([HistoryRow(Place(index, 0), raw, index) for index in range(12)], None)

    monkeypatch.setattr(stage.node, "select", select)
    asked = ApiRequest({"user_id": "a"}, parse_query(b"", HISTORY_PARAMETERS))
    turns, page = await turns_of_the_loop_during(read_history(stage.server.service.api, asked))
    assert turns >= 12
    assert list(range(12)) == [row["index"] for row in page["transactions"]]
    assert NESTED == page["transactions"][-1]["payload"]


@pytest.mark.asyncio
async def test_a_large_block_does_not_hold_the_loop(stage):
    raws = [
        encode_transaction(transaction_id=bytes([n] * 16), user_id="a", kind="k", payload=NESTED)
        for n in range(12)
    ]
    stage.node.seal(raws)
    asked = ApiRequest({"index": "1"}, parse_query(b"", ()))
    turns, block = await turns_of_the_loop_during(read_block(stage.server.service.api, asked))
    assert turns >= 12
    assert [str(uuid.UUID(bytes=bytes([n] * 16))) for n in range(12)] == [
        transaction["id"] for transaction in block["transactions"]
    ]
    assert NESTED == block["transactions"][-1]["payload"]
