"""The Python client's retries, against scripted nodes."""

import asyncio

import pytest

from bitnexus.node.client.calls.coalescing import MAX_REQUESTS
from bitnexus.node.client.errors import (
    BatchError,
    ConflictError,
    ProtocolError,
    UnavailableError,
    UnknownOutcomeError,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.client.policy import failover
from bitnexus.node.protocol.shapes import NewTransaction, Receipt
from tests.node.nowhere import NOWHERE
from tests.node.scripted_node import (
    FULL,
    ID,
    UNKNOWN,
    Answer,
    HangUp,
    ScriptedNode,
    Silence,
    committed,
    of_each,
    problem,
    receipt_for,
    record,
    refused,
    watch_pauses,
)

DAY = "Wed, 21 Oct 2015"
UNAVAILABLE = problem(503, "unavailable")


@pytest.mark.parametrize(
    "step", [HangUp(), UNKNOWN, UNAVAILABLE, problem(500, "internal"), Answer(502, b"<html>")]
)
@pytest.mark.asyncio
async def test_the_next_node_is_tried_with_the_same_id(step):
    """The failover is immediate, and the next call starts at the node that responded."""
    async with ScriptedNode(step) as first, ScriptedNode(committed, committed) as second:
        async with LedgerClient([first.url, second.url]) as client:
            pauses = watch_pauses(client)
            receipt = await record(client)
            await record(client)
        assert [] == pauses
        assert first.seen[0].body == second.seen[0].body
        assert receipt.id == first.seen[0].json["id"]
        assert first.seen[0].json["id"] != second.seen[1].json["id"]


@pytest.mark.asyncio
async def test_a_node_that_is_not_there_is_passed_over():
    async with ScriptedNode(committed) as second:
        urls = [f"http://{NOWHERE}", second.url]
        async with LedgerClient(urls) as client:
            await record(client)


@pytest.mark.asyncio
async def test_a_node_that_does_not_answer_is_passed_over(monkeypatch):
    """The node's own timeout is a little shorter than the attempt's."""
    monkeypatch.setattr(failover, "SILENCE_S", 0.01)
    async with ScriptedNode(Silence()) as first, ScriptedNode(committed) as second:
        async with LedgerClient([first.url, second.url], attempt_timeout_s=0.5) as client:
            await record(client)
        assert "450" == first.seen[0].query["timeout_ms"]


@pytest.mark.asyncio
async def test_a_node_that_hangs_takes_no_longer_than_the_call_may():
    """The call's timeout includes the time that the response spends in transit."""
    async with ScriptedNode(Silence()) as node, LedgerClient([node.url]) as client:
        with pytest.raises(UnknownOutcomeError):
            await record(client, timeout_s=0.1)
        assert int(node.seen[0].query["timeout_ms"]) < 100


@pytest.mark.asyncio
async def test_when_every_node_was_tried_the_client_backs_off():
    """`test_failover.py` checks the length of the pauses."""
    async with (
        ScriptedNode(UNKNOWN, UNKNOWN, UNKNOWN) as first,
        ScriptedNode(UNKNOWN, UNKNOWN, committed) as second,
    ):
        async with LedgerClient([first.url, second.url]) as client:
            client._session.http.nodes.random = lambda: 1  # jitter could reorder the nodes
            pauses = watch_pauses(client)
            await record(client)
        assert pauses
        assert 1 == len({seen.body for seen in first.seen + second.seen})


@pytest.mark.parametrize(
    ("answer", "pause_s"),
    [
        (problem(429, "queue-full", retry_after_s=3), 3),
        (Answer(429, problem(429, "queue-full").body, {"retry-after": "2"}), 2),
        (Answer(429, b"slow down", {"retry-after": "4"}), 4),
        (
            Answer(429, b"", {"retry-after": f"{DAY} 07:28:06 GMT", "date": f"{DAY} 07:28:00 GMT"}),
            6,
        ),
    ],
)
@pytest.mark.asyncio
async def test_a_full_queue_is_waited_for(answer, pause_s):
    """The client waits for Retry-After at the same node, because the queue is the leader's."""
    async with ScriptedNode(answer, committed) as first, ScriptedNode() as second:
        async with LedgerClient([first.url, second.url]) as client:
            pauses = watch_pauses(client)
            await record(client)
        assert [pause_s] == pauses
        assert [] == second.seen


@pytest.mark.asyncio
async def test_a_full_disk_causes_an_immediate_failover():
    """The client fails over immediately, because a full disk affects only that node."""
    full = problem(507, "no-space", retry_after_s=5)
    async with ScriptedNode(full) as first, ScriptedNode(committed) as second:
        async with LedgerClient([first.url, second.url]) as client:
            pauses = watch_pauses(client)
            await record(client)
        assert ([], 1, 1) == (pauses, len(first.seen), len(second.seen))


@pytest.mark.asyncio
async def test_a_wait_beyond_the_deadline_is_not_begun():
    """The call fails immediately, and reports that nothing was recorded."""
    async with ScriptedNode(FULL) as node:
        async with LedgerClient([node.url]) as client:
            pauses = watch_pauses(client)
            with pytest.raises(UnavailableError, match="scripted queue-full"):
                await record(client, timeout_s=5)
        assert [] == pauses


@pytest.mark.parametrize("step", [HangUp(), UNKNOWN, problem(500, "internal"), Answer(504, b"")])
@pytest.mark.asyncio
async def test_out_of_time_after_it_may_have_been_recorded(step):
    """The error has the id for a retry, even if a later attempt failed definitively."""
    async with ScriptedNode(step, FULL) as node:
        async with LedgerClient([node.url]) as client:
            watch_pauses(client)
            with pytest.raises(UnknownOutcomeError, match="may have been recorded") as caught:
                await record(client, transaction_id=ID)
        assert ID == caught.value.transaction_id


@pytest.mark.parametrize(
    ("together", "may_be_recorded"),
    [
        ([of_each(*[refused(503, "unknown")] * 2, status=503), FULL], True),
        ([HangUp(), of_each(*[refused(429, "queue-full")] * 2, status=429), FULL], True),
        ([HangUp(), problem(422, "invalid-content"), FULL, FULL], True),
        ([problem(422, "invalid-content"), FULL, FULL], False),
        ([of_each(*[refused(429, "queue-full")] * 2, status=207), FULL], False),
    ],
)
@pytest.mark.asyncio
async def test_unknown_outcome_of_a_coalesced_request_is_kept(together, may_be_recorded):
    """Two calls share a request, are retried together or separately, and meet a full queue."""
    script = [committed] * MAX_REQUESTS + together
    async with ScriptedNode(*script) as node, LedgerClient([node.url]) as client:
        watch_pauses(client)
        calls = [record(client) for _ in range(MAX_REQUESTS + 2)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    kind = UnknownOutcomeError if may_be_recorded else UnavailableError
    assert [kind] * 2 == [type(one) for one in outcomes[MAX_REQUESTS:]]


@pytest.mark.asyncio
async def test_unresolved_calls_are_retried_together_after_a_pause():
    """The pause follows Retry-After, and calls with a receipt are not sent again."""
    some = of_each(receipt_for, *[refused(429, "queue-full")] * 2, status=207)
    script = [*[committed] * MAX_REQUESTS, some, of_each(receipt_for, receipt_for, status=201)]
    async with ScriptedNode(*script) as node, LedgerClient([node.url]) as client:
        pauses = watch_pauses(client)
        await asyncio.gather(*(record(client) for _ in range(MAX_REQUESTS + 3)))
    first, second = (seen.json["transactions"] for seen in node.seen[MAX_REQUESTS:])
    assert (first[1:], [1.0]) == (second, pauses)


@pytest.mark.asyncio
async def test_the_last_unresolved_call_of_a_shared_request_waits_too():
    """The remaining call is retried alone, after Retry-After."""
    some = of_each(receipt_for, refused(429, "queue-full"), status=207)
    script = [*[committed] * MAX_REQUESTS, some, committed]
    async with ScriptedNode(*script) as node, LedgerClient([node.url]) as client:
        pauses = watch_pauses(client)
        await asyncio.gather(*(record(client) for _ in range(MAX_REQUESTS + 2)))
    assert [1.0] == pauses


@pytest.mark.asyncio
async def test_out_of_time_when_nothing_can_have_been_recorded():
    """Every node was unreachable or refused, so the outcome is certain."""
    async with ScriptedNode(UNAVAILABLE, FULL) as node:
        urls = [f"http://{NOWHERE}", node.url]
        async with LedgerClient(urls) as client:
            watch_pauses(client)
            with pytest.raises(UnavailableError):
                await record(client)
        # The first node is skipped again in the second round.
        assert 2 == len(node.seen)


@pytest.mark.asyncio
async def test_the_deadline_bounds_what_a_node_is_given():
    """A node's timeout exceeds neither the call's remaining time nor the API's maximum."""
    async with ScriptedNode(committed, committed) as node:
        async with LedgerClient([node.url], timeout_s=0.5) as client:
            await record(client)
        async with LedgerClient([node.url], timeout_s=900, attempt_timeout_s=900) as client:
            await record(client)
        assert 400 < int(node.seen[0].query["timeout_ms"]) <= 500
        assert "60000" == node.seen[1].query["timeout_ms"]


@pytest.mark.asyncio
async def test_reads_go_to_another_node_too():
    """A node without a leader is skipped, and the reason is reported at the deadline."""
    members = Answer(200, {"node": "n2", "leader": "n2", "members": [], "of a later version": 1})
    async with (
        ScriptedNode(problem(503, "no-leader")) as first,
        ScriptedNode(members) as second,
        LedgerClient([first.url, second.url]) as client,
    ):
        assert "n2" == (await client.members()).node
    async with LedgerClient([f"http://{NOWHERE}"], timeout_s=0.05) as client:
        watch_pauses(client)
        with pytest.raises(UnavailableError, match="ConnectError"):
            await client.block(0)


@pytest.mark.asyncio
async def test_answer_of_another_service_is_an_error():
    """The outcome is unknown, because the responding server may have recorded the transaction."""
    pages = (Answer(201, b"<html>"), Answer(201, {"id": 7}), Answer(200, {}), Answer(418, b""))
    async with ScriptedNode(*pages) as node, LedgerClient([node.url]) as client:
        for _ in range(2):
            with pytest.raises(UnknownOutcomeError, match="not a ledger node"):
                await record(client)
        with pytest.raises(ProtocolError):
            await client.members()
        with pytest.raises(UnknownOutcomeError, match="status 418 without problem details"):
            await record(client)


@pytest.mark.asyncio
async def test_only_unresolved_transactions_of_a_batch_are_sent_again():
    """The ids stay the same, and the receipts keep the order of the call."""
    new = [NewTransaction(user_id="alice", kind="k", payload=number) for number in range(3)]
    step = of_each(receipt_for, refused(503, "unknown"), refused(429, "queue-full"), status=207)
    async with ScriptedNode(step, of_each(receipt_for, receipt_for, status=201)) as node:
        async with LedgerClient([node.url]) as client:
            pauses = watch_pauses(client)
            receipts = await client.record_transactions(new)
        first, second = (seen.json["transactions"] for seen in node.seen)
        assert first[1:] == second
        assert [one["id"] for one in first] == [receipt.id for receipt in receipts]
        assert [1.0] == pauses


@pytest.mark.asyncio
async def test_a_batch_that_is_refused_as_one_is_sent_again():
    """The first 503 lists each transaction's problem, and the second comes from a proxy."""
    new = [NewTransaction(user_id="alice", kind="k", payload=1)]

    def all_unknown(seen):
        each = refused(503, "unknown")(seen.json["transactions"][0]["id"])
        return problem(503, "unknown", receipts=[each])

    script = (all_unknown, Answer(503, b"<html>"), of_each(receipt_for, status=201))
    async with ScriptedNode(*script) as node:
        async with LedgerClient([node.url]) as client:
            watch_pauses(client)
            assert 1 == len(await client.record_transactions(new))
        assert 1 == len({seen.body for seen in node.seen})


@pytest.mark.asyncio
async def test_a_batch_that_runs_out_of_time():
    """Receipts and conflicts are kept, and the rest has an unknown outcome."""
    new = [NewTransaction(user_id="alice", kind="k", payload=number) for number in range(3)]
    step = of_each(receipt_for, refused(409, "conflict"), refused(503, "unknown"), status=207)
    async with ScriptedNode(step, FULL) as node, LedgerClient([node.url]) as client:
        watch_pauses(client)
        with pytest.raises(BatchError, match="2 of 3") as caught:
            await client.record_transactions(new)
    kinds = [type(outcome) for outcome in caught.value.outcomes]
    assert [Receipt, ConflictError, UnknownOutcomeError] == kinds


@pytest.mark.parametrize(
    "answer",
    [
        Answer(201, {"receipts": []}),
        of_each(lambda identifier: {"id": identifier, "status": "pending"}, status=201),
        Answer(201, {"receipts": [7]}),
        Answer(201, b"{}"),
        Answer(409, b"{}"),
    ],
)
@pytest.mark.asyncio
async def test_a_malformed_batch_response_gives_unknown_outcomes(answer):
    """Each transaction has an unknown outcome, with its id for a retry."""
    new = [NewTransaction(user_id="alice", kind="k", payload=1)]
    async with ScriptedNode(answer) as node, LedgerClient([node.url]) as client:
        with pytest.raises(BatchError) as caught:
            await client.record_transactions(new)
    assert [UnknownOutcomeError] == [type(one) for one in caught.value.outcomes]


@pytest.mark.asyncio
async def test_many_calls_that_lose_a_node_move_on_together(monkeypatch):
    """Concurrent failures advance the client by only one node."""
    monkeypatch.setattr("bitnexus.node.client.calls.coalescing.MAX_REQUESTS", 8)
    async with (
        ScriptedNode(*[HangUp()] * 8) as first,
        ScriptedNode(*[committed] * 8) as second,
        ScriptedNode() as third,
        LedgerClient([first.url, second.url, third.url]) as client,
    ):
        await asyncio.gather(*(record(client, timeout_s=30.0) for _ in range(8)))
        assert (8, 8, 0) == (len(first.seen), len(second.seen), len(third.seen))


@pytest.mark.asyncio
async def test_an_https_node_is_checked_against_the_systems_roots():
    """No request is sent to an unauthenticated node. This node does not support TLS."""
    async with ScriptedNode() as node:
        url = node.url.replace("http:", "https:")
        async with LedgerClient([url], timeout_s=0.5) as client:
            watch_pauses(client)
            with pytest.raises(UnavailableError):
                await record(client)
        assert [] == node.seen


@pytest.mark.asyncio
async def test_rejected_retry_explains_why_the_outcome_is_unknown():
    steps = HangUp(), problem(403, "forbidden")
    async with ScriptedNode(*steps) as node, LedgerClient([node.url]) as client:
        watch_pauses(client)
        with pytest.raises(UnknownOutcomeError, match=r"earlier attempt .*scripted forbidden"):
            await record(client)
