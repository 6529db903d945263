"""Requests of one event-loop iteration are executed as a batch and get separate responses."""

import asyncio
import json
import re
import uuid
from itertools import pairwise

import pytest
import pytest_asyncio

from bitnexus.node.api.handlers.submit import single_replies
from bitnexus.node.api.http import batcher, jobs
from bitnexus.node.protocol.outcomes import NoLeaderError, Refusal, RefusalReason, Wait
from tests.node.api_fixture import TRANSACTIONS
from tests.node.http_line import HOST, ID, STATUS, Line, iterate_until, reset, submit
from tests.node.leftovers import FreedProbe
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio

BAD = b'{"user_id":"alice"}'
DUPLICATE = b'{"user_id":"alice","kind":"deposit","kind":"deposit","payload":1}'
NUL = b'{"user_id":"alice","kind":"deposit","payload":"\\u0000"}'
DEEP = b'{"user_id":"alice","kind":"deposit","payload":' + b"[" * 9 + b"]" * 9 + b"}"


def body(user, payload=1):
    """Return a plain transaction of a user."""
    return json.dumps({"user_id": user, "kind": "deposit", "payload": payload}).encode()


def receipt_of(identifier, query=b""):
    """Request the receipt of a transaction."""
    path = b"/api/v1/ledger/receipts/" + identifier.encode() + query
    return b"GET " + path + b" HTTP/1.1\r\n" + HOST + b"\r\n"


async def ask_at_once(stage, *requests):
    """Send the requests in one iteration, on separate connections, and return the responses."""
    lines = [await Line(stage).open() for _ in requests]
    for line, request in zip(lines, requests, strict=True):
        line.end.data_received(request)
    answers = [await line.answer() for line in lines]
    for line in lines:
        await line.close()
    return answers


def statuses(answers):
    return [int(code) for code in STATUS.findall(b"".join(answers))]


def content(answer):
    return json.loads(answer.partition(b"\r\n\r\n")[2])


async def test_submits_of_one_iteration_are_one_call_in_arrival_order(stage):
    answers = await ask_at_once(stage, *(submit(body("alice", number)) for number in range(5)))
    assert [201] * 5 == statuses(answers)
    assert [5] == [len(transactions) for transactions, _, _ in stage.node.submits]
    assert list(range(5)) == [content(answer)["position"] for answer in answers]
    ids = [content(answer)["id"] for answer in answers]
    assert {7} == {uuid.UUID(one).version for one in ids}
    rows = (await stage.get(f"{TRANSACTIONS}/alice", order="asc")).json()["transactions"]
    assert list(enumerate(ids)) == [(row["payload"], row["id"]) for row in rows]


async def test_submits_with_different_options_are_not_batched(stage):
    line = b"POST " + TRANSACTIONS.encode()
    soon = submit(body("alice")).replace(line, line + b"?wait=accepted")
    patient = submit(body("alice")).replace(line, line + b"?timeout_ms=60000")
    answers = await ask_at_once(stage, submit(body("alice")), soon, patient, soon)
    assert [201, 202, 201, 202] == statuses(answers)
    assert [(1, Wait.COMMITTED, False), (2, Wait.ACCEPTED, False), (1, Wait.COMMITTED, True)] == [
        (len(raws), wait, timeout_s > 10) for raws, wait, timeout_s in stage.node.submits
    ]


@pytest.mark.parametrize(
    ("odd", "status"),
    [
        (BAD, 422),
        (DUPLICATE, 422),
        (b"{", 400),
        (NUL, 422),
        (DEEP, 201),
        (b'{"transactions":[' + body("bob") + b"," + body("bob") + b"]}", 201),
        (body("alice") + b"," + body("alice"), 400),
    ],
    ids=["missing", "duplicate-key", "no-json", "nul", "deep", "batch", "two"],
)
async def test_invalid_or_unusual_submit_does_not_affect_its_batch(stage, odd, status):
    answers = await ask_at_once(stage, submit(body("alice")), submit(odd), submit(body("alice", 2)))
    assert [201, status, 201] == statuses(answers)
    rows = (await stage.get(f"{TRANSACTIONS}/alice", order="asc")).json()["transactions"]
    assert [1, 2] == [row["payload"] for row in rows if not isinstance(row["payload"], list)]


async def test_each_client_gets_its_own_outcome(stage):
    refusal = Refusal(bytes(16), RefusalReason.QUEUE_FULL, "for a test", 3)
    stage.node.refusals[b"bob"] = refusal
    answers = await ask_at_once(stage, *(submit(body(user)) for user in ("alice", "bob", "carol")))
    assert [201, 429, 201] == statuses(answers)
    assert re.search(rb"\r\nretry-after: 3\r\n", answers[1])


async def test_submit_of_a_client_that_left_early_is_not_recorded(stage):
    lines = [await Line(stage).open() for _ in range(3)]
    stage.node.gate = asyncio.Event()
    lines[0].end.transport.abort()  # reported in the next iteration, before the batch starts
    for number, line in enumerate(lines):
        line.end.data_received(submit(body("alice", number)))
    await iterate_until(lambda: stage.node.calls)
    reset(lines[2].writer)
    await lines[2].end.gone
    (call,) = stage.node.calls
    assert [(call, 1)] == stage.node.abandoned
    stage.node.gate.set()
    assert [201] == statuses([await lines[1].answer()])
    assert 2 == stage.node.recorded
    for line in lines[:2]:
        await line.close()


async def test_error_in_one_response_does_not_affect_other_responses(stage, monkeypatch):
    make = single_replies
    made = []

    def fail_once(outcomes):
        made.append(outcomes)
        if len(made) == 1:
            raise ZeroDivisionError
        return make(outcomes)

    monkeypatch.setattr("bitnexus.node.api.handlers.submit.single_replies", fail_once)
    assert [500, 201, 201] == statuses(await ask_at_once(stage, *[submit()] * 3))
    assert [ZeroDivisionError] == [type(fault) for fault in stage.faults]
    stage.faults.clear()


async def test_batch_is_bounded_in_requests_and_bytes(stage, monkeypatch):
    monkeypatch.setattr(jobs, "MAX_REQUESTS", 3)
    monkeypatch.setattr(jobs, "MAX_BYTES", 200)
    requests = [submit(body("alice", number)) for number in range(5)]
    long = submit(body("alice", "long" * 50))
    answers = await ask_at_once(stage, *requests, long, *requests[:2])
    assert [201] * 8 == statuses(answers)
    assert [3, 3, 2] == [len(transactions) for transactions, _, _ in stage.node.submits]


async def test_receipt_requests_of_one_iteration_share_a_barrier(stage, monkeypatch):
    ids = [(await stage.record(payload=number))["id"] for number in range(3)]
    ids += ["0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162", "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405163"]
    stage.node.pending.add(bytes.fromhex(ids[4].replace("-", "")))
    barriers = []

    async def confirm(*, timeout_s):
        barriers.append(timeout_s)
        return stage.node.applied_index

    monkeypatch.setattr(stage.node, "read_barrier", confirm)
    answers = [content(one) for one in await ask_at_once(stage, *map(receipt_of, ids))]
    assert ["committed"] * 3 + ["unknown", "pending"] == [answer["status"] for answer in answers]
    assert ids[:3] == [answer["receipt"]["id"] for answer in answers[:3]]
    assert [10.0] == barriers


class SlowLeader:
    """Confirms a read barrier only when the test sets its result."""

    def __init__(self, stage):
        self.barriers = []
        self.lines = []
        self._stage = stage

    async def read_barrier(self, **_):
        self.barriers.append(asyncio.get_running_loop().create_future())
        return await self.barriers[-1]

    async def send(self, *requests):
        """Send the requests in one iteration, and run the steps that follow without a timer."""
        lines = [await Line(self._stage).open() for _ in requests]
        self.lines += lines
        for line, request in zip(lines, requests, strict=True):
            line.end.data_received(request)
        for _ in range(5):
            await asyncio.sleep(0)
        return lines


@pytest_asyncio.fixture
async def leader(stage, monkeypatch):
    """A slow leader for which three reads are many, and whose delay has no time limit."""
    leader = SlowLeader(stage)
    monkeypatch.setattr(stage.node, "read_barrier", leader.read_barrier)
    monkeypatch.setattr(batcher, "MANY_READS", 3)
    monkeypatch.setattr(batcher, "MAX_DELAY_S", 3600)
    yield leader
    for line in leader.lines:
        if not line.end.gone.done():
            reset(line.writer)
            await line.end.gone


READ = receipt_of(ID.decode())


async def test_reads_are_delayed_only_while_many_await_their_confirmation(leader):
    for count in (1, 2, 3):
        await leader.send(READ)
        assert count == len(leader.barriers)
    (delayed,) = await leader.send(READ)
    assert 3 == len(leader.barriers)
    leader.barriers[0].set_result(0)
    await iterate_until(lambda: len(leader.barriers) == 4)
    assert delayed.end.job is not None  # an earlier barrier confirms nothing for it
    leader.barriers[3].set_result(0)
    assert [200] == statuses([await delayed.answer()])


async def test_delayed_reads_share_a_barrier_that_begins_after_the_last(leader):
    await leader.send(READ, READ, READ)
    lines = []
    for barriers in (1, 1, 2):
        lines += await leader.send(READ)
        assert barriers == len(leader.barriers)
    (later,) = await leader.send(READ)
    leader.barriers[1].set_result(0)
    assert [200] * 3 == statuses([await line.answer() for line in lines])
    assert later.end.job is not None


async def test_delay_of_a_read_ends_without_a_confirmation(leader, monkeypatch):
    monkeypatch.setattr(batcher, "MAX_DELAY_S", 0.001)
    await leader.send(READ, READ, READ)
    for barriers in (2, 3):
        await leader.send(READ)
        await until(lambda count=barriers: len(leader.barriers) == count)


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [(submit(), 201), (receipt_of(ID.decode(), b"?consistency=local"), 200)],
)
async def test_writes_and_local_reads_are_never_delayed(leader, request_bytes, status):
    await leader.send(READ, READ, READ)
    _, other = await leader.send(READ, request_bytes)
    assert 2 == len(leader.barriers)
    assert [status] == statuses([await other.answer()])


async def test_reads_with_min_index_delay_no_other_read(leader):
    await leader.send(*[receipt_of(ID.decode(), b"?min_index=99")] * 3)
    await leader.send(READ)
    assert 2 == len(leader.barriers)


async def test_abandoned_reads_delay_no_other_read(leader):
    for line in await leader.send(READ, READ, READ):
        reset(line.writer)
        await line.end.gone
    await leader.send(READ)
    assert 2 == len(leader.barriers)


async def test_receipt_on_disk_is_read_separately_without_another_barrier(stage):
    identifier = (await stage.record())["id"]
    at_hand = await ask_at_once(stage, receipt_of(identifier))
    stage.node.at_hand = False
    assert content(at_hand[0]) == content((await ask_at_once(stage, receipt_of(identifier)))[0])


async def test_local_read_does_not_wait_for_linearizable_ones(stage):
    identifier = (await stage.record())["id"]
    stage.node.leader = None
    short = b"?timeout_ms=1"
    requests = [receipt_of(identifier, query) for query in (short, b"?consistency=local", short)]
    answers = await ask_at_once(stage, *requests)
    assert [503, 200, 503] == statuses(answers)


async def test_shared_read_ends_when_its_last_client_leaves(stage, monkeypatch):
    waiting, ended = asyncio.Event(), asyncio.Event()

    async def wait(**_):
        waiting.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        raise NoLeaderError

    identifier = (await stage.record())["id"]
    monkeypatch.setattr(stage.node, "read_barrier", wait)
    lines = [await Line(stage).open() for _ in range(2)]
    for line in lines:
        line.end.data_received(receipt_of(identifier))
    await waiting.wait()
    for line, is_last in zip(lines, (False, True), strict=True):
        reset(line.writer)
        await line.end.gone
        await asyncio.sleep(0)  # a cancelled task ends in the next iteration
        assert is_last is ended.is_set()
    assert [] == stage.faults


async def test_disconnect_as_the_leader_responds_leaves_nothing_unawaited(stage, monkeypatch):
    confirmed = asyncio.get_running_loop().create_future()
    waiting = asyncio.Event()

    async def wait(**_):
        waiting.set()
        return await confirmed

    monkeypatch.setattr(stage.node, "read_barrier", wait)
    line = await Line(stage).open()
    line.end.data_received(receipt_of("0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"))
    await waiting.wait()
    confirmed.set_result(0)
    line.end.transport.abort()
    await line.end.gone
    await line.close()


@pytest.mark.parametrize("request_bytes", [submit(), receipt_of(ID.decode())])
async def test_batch_releases_disconnected_clients(stage, monkeypatch, request_bytes):
    """One client may wait for a minute, during which thousands connect and disconnect."""
    gate = stage.node.gate = asyncio.Event()

    async def wait(**_):
        await gate.wait()
        return 0

    monkeypatch.setattr(stage.node, "read_barrier", wait)
    stays, leaves = [await Line(stage).open() for _ in range(2)]
    for line in (stays, leaves):
        line.end.data_received(request_bytes)
    for _ in range(5):
        await asyncio.sleep(0)
    watch = FreedProbe(leaves.end)
    reset(leaves.writer)
    del line, leaves
    await watch.expect_freed()
    gate.set()
    assert statuses([await stays.answer()]) in ([200], [201])
    await stays.close()


async def test_validation_errors_are_located_in_separate_iterations(stage, monkeypatch):
    """Locating an error takes milliseconds, so an iteration without spare time handles only one."""
    monkeypatch.setattr(stage.server.service.api.fair, "_turn_s", 1e-9)
    lines = [await Line(stage).open() for _ in range(3)]
    for line in lines:
        line.end.data_received(submit(BAD))
    left = [len(lines)]
    while left[-1]:
        await asyncio.sleep(0)
        left.append(sum(line.end.job is not None for line in lines))
    assert 1 == max(before - after for before, after in pairwise(left))
    for line in lines:
        await line.close()
