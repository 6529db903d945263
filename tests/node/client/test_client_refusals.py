"""Refusals after retries, when an earlier attempt may have recorded the transaction.

The HTTP nodes are scripted. The client ports are real, with in-memory nodes.
"""

import asyncio

import pytest

from bitnexus.node.api.messages.problems import ProblemKind, make_problem
from bitnexus.node.client.coalescing import MAX_REQUESTS
from bitnexus.node.client.ledger import (
    BatchError,
    ConflictError,
    LedgerClient,
    NewTransaction,
    Receipt,
    RejectedError,
    UnknownOutcomeError,
)
from bitnexus.node.protocol.outcomes import NodeFailedError, Refusal, RefusalReason
from tests.node.port_stage import port_stage
from tests.node.scripted_node import (
    ID,
    Answer,
    HangUp,
    ScriptedNode,
    committed,
    of_each,
    problem,
    receipt_for,
    record,
    refused,
)
from tests.support.waiting import spin_until

pytestmark = pytest.mark.asyncio

ELSEWHERE = problem(421, "misdirected")
STRANGE = Answer(200, b"<html>")


def batch(*users):
    """A transaction of each user."""
    return [NewTransaction(user_id=user, kind="deposit", payload=1) for user in users]


def refuse_all(stage, kind, monkeypatch):
    """Make a node refuse every request permanently."""
    stage.node.fault = NodeFailedError("replaced by the problem")
    answer = make_problem(kind, "scripted")
    monkeypatch.setattr("bitnexus.node.api.zmq_port.connection.error_problem", lambda _: answer)


async def hang_up(stage):
    """Close the connection once the node has taken a call."""
    await spin_until(lambda: bool(stage.node.calls))
    for connection in list(stage.port._connections):
        connection.abort()


# Over HTTP


@pytest.mark.parametrize(
    ("refusal", "alone"),
    [
        (ELSEWHERE, RejectedError),
        (problem(403, "cross-origin"), RejectedError),
        (STRANGE, UnknownOutcomeError),
    ],
)
async def test_a_refusal_does_not_resolve_an_earlier_attempt(refusal, alone):
    """The first node may have recorded it. Without that attempt, the refusal is the outcome."""
    async with (
        ScriptedNode(HangUp()) as first,
        ScriptedNode(refusal, refusal) as second,
        LedgerClient([first.url, second.url]) as client,
    ):
        with pytest.raises(UnknownOutcomeError) as caught:
            await record(client, transaction_id=ID)
        assert ID == caught.value.transaction_id
        with pytest.raises(alone):
            await record(client, transaction_id=ID)


async def test_a_conflict_is_final_after_any_attempt():
    """A conflict proves that the id has other content, regardless of earlier attempts."""
    async with (
        ScriptedNode(HangUp()) as first,
        ScriptedNode(problem(409, "conflict")) as second,
        LedgerClient([first.url, second.url]) as client,
    ):
        with pytest.raises(ConflictError):
            await record(client, transaction_id=ID)


@pytest.mark.parametrize("before", [[HangUp()], []])
async def test_coalesced_calls_each_learn_of_an_unknown_outcome(before):
    """The last response to the shared request does not come from a ledger node."""
    script = [committed] * MAX_REQUESTS + before + [STRANGE]
    async with ScriptedNode(*script) as node, LedgerClient([node.url]) as client:
        calls = [record(client) for _ in range(MAX_REQUESTS + 2)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert [UnknownOutcomeError] * 2 == [type(one) for one in outcomes[MAX_REQUESTS:]]


@pytest.mark.parametrize(
    ("reason", "kind"), [("unknown", UnknownOutcomeError), ("unavailable", RejectedError)]
)
@pytest.mark.parametrize("refusal", [ELSEWHERE, problem(403, "cross-origin")])
async def test_a_batch_keeps_its_receipts_when_the_rest_is_refused(refusal, reason, kind):
    """The rest has an unknown outcome if it may be recorded, and is refused otherwise."""
    step = of_each(receipt_for, *[refused(503, reason)] * 2, status=207)
    async with (
        ScriptedNode(step) as first,
        ScriptedNode(refusal) as second,
        LedgerClient([first.url, second.url]) as client,
    ):
        with pytest.raises(BatchError, match="2 of 3") as caught:
            await client.record_transactions(batch("a", "b", "c"))
        ids = [one["id"] for one in first.seen[0].json["transactions"]]
    receipt, *others = caught.value.outcomes
    assert ids[0] == receipt.id
    assert [kind] * 2 == [type(one) for one in others]


@pytest.mark.parametrize(("refusal", "alone"), [(ELSEWHERE, RejectedError), (STRANGE, BatchError)])
async def test_a_batch_that_may_be_recorded_is_not_refused_as_a_whole(refusal, alone):
    """Each transaction has an unknown outcome, but only if there was an earlier attempt."""
    async with (
        ScriptedNode(HangUp()) as first,
        ScriptedNode(refusal, refusal) as second,
        LedgerClient([first.url, second.url]) as client,
    ):
        with pytest.raises(BatchError) as caught:
            await client.record_transactions(batch("a", "b"))
        ids = [one["id"] for one in first.seen[0].json["transactions"]]
        with pytest.raises(alone):
            await client.record_transactions(batch("a", "b"))
    unknown = [one for one in caught.value.outcomes if isinstance(one, UnknownOutcomeError)]
    assert ids == [str(one.transaction_id) for one in unknown]


# Over client ports


@pytest.mark.parametrize(
    ("kind", "error"),
    [(ProblemKind.MISDIRECTED, UnknownOutcomeError), (ProblemKind.CONFLICT, ConflictError)],
)
async def test_a_client_port_refusal_does_not_resolve_an_earlier_attempt(kind, error, monkeypatch):
    """The first node disconnects and the second refuses. Then only the second node is tried."""
    async with port_stage() as first, port_stage() as second:
        first.node.gate = asyncio.Event()
        refuse_all(second, kind, monkeypatch)
        async with LedgerClient([first.port.url, second.port.url]) as ledger:
            call = asyncio.create_task(record(ledger, transaction_id=ID))
            await hang_up(first)
            with pytest.raises(error, match="scripted"):
                await call
            with pytest.raises(RejectedError, match="scripted"):
                await record(ledger, transaction_id=ID)


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        (RefusalReason.UNKNOWN, UnknownOutcomeError),
        (RefusalReason.UNAVAILABLE, RejectedError),
    ],
)
async def test_a_batch_keeps_its_receipts_over_client_ports_too(reason, kind, monkeypatch):
    """One node records part of the batch, and the next node refuses the rest."""
    async with port_stage() as first, port_stage() as second:
        first.node.refusals[b"mallory"] = Refusal(b"", reason, "scripted")
        refuse_all(second, ProblemKind.MISDIRECTED, monkeypatch)
        async with LedgerClient([first.port.url, second.port.url]) as ledger:
            with pytest.raises(BatchError) as caught:
                await ledger.record_transactions(batch("mallory", "alice", "mallory"))
    assert [kind, Receipt, kind] == [type(one) for one in caught.value.outcomes]
