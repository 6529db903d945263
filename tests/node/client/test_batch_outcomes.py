"""One table of outcomes for every batch route, both Python clients and `bitnexus operations`.

The client fault generator checks the same rule for the TypeScript and Elixir clients.
"""

import asyncio
import json
from contextlib import aclosing, nullcontext, suppress
from uuid import UUID, uuid4

import httpx
import msgspec
import pytest

from bitnexus import (
    BatchError,
    ConflictError,
    DeclinedError,
    LedgerClient,
    NewTransaction,
    NewTransfer,
    UnknownOutcomeError,
)
from bitnexus.cluster.cli.accounts.operations import batch_error
from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.client.calls import writes
from bitnexus.node.client.policy.messages import Response
from bitnexus.node.protocol.outcomes import Refusal, RefusalReason
from bitnexus.node.protocol.problem_kinds import ProblemKind, make_problem
from bitnexus.testing import AsyncMemoryLedger
from tests.node.access_stage import bearer
from tests.node.books_stage import served_books
from tests.node.books_thread import Served, command
from tests.support.loop_thread import LoopThread

__all__ = ["command"]

FORMS = ("transfers", "operations", "groups", "records")
TABLE = [
    # The items, the status, the problem, whether Retry-After is set, and the command's exit code.
    ("posted posted", 200, None, False, ExitCode.OK),
    ("posted declined", 200, None, False, ExitCode.DECLINED),
    ("conflict", 409, "conflict", False, ExitCode.REFUSED),
    ("conflict conflict", 409, "conflict", False, ExitCode.REFUSED),
    ("queue-full queue-full", 429, "queue-full", True, ExitCode.OK),
    ("unknown unknown", 503, "unknown", True, ExitCode.OK),
    ("conflict queue-full", 429, "queue-full", True, ExitCode.REFUSED),
    ("queue-full unknown conflict", 503, "unknown", True, ExitCode.REFUSED),
    ("conflict posted", 503, "partial-batch", False, ExitCode.REFUSED),
    ("declined conflict", 503, "partial-batch", False, ExitCode.REFUSED),
    ("posted queue-full", 503, "partial-batch", True, ExitCode.OK),
    ("conflict posted unknown", 503, "partial-batch", True, ExitCode.REFUSED),
]
TEMPORARY = {"queue-full": RefusalReason.QUEUE_FULL, "unknown": RefusalReason.UNKNOWN}


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """A node that refuses each id in `refusals` once."""
    with LoopThread() as thread, pytest.MonkeyPatch.context() as patch:
        books = thread.enter(served_books(tmp_path_factory.mktemp("books"), size=1))
        served, submit = Served(books), books.node.submit
        served.refusals = {}

        async def submit_the_others(raws, **options):
            refusals = [served.refusals.pop(transaction_id(raw), None) for raw in raws]
            others = [raw for raw, refusal in zip(raws, refusals, strict=True) if not refusal]
            outcomes = iter(await submit(others, **options) if others else ())
            return [refusal or next(outcomes) for refusal in refusals]

        patch.setattr(books.node, "submit", submit_the_others)
        with served.ledger() as ledger, httpx.Client(trust_env=False, timeout=60) as http:
            served.blocking, served.http, (_, served.ada, served.shop) = ledger, http, served.open()
            yield served


def prepare(served, form, items):
    """Return the bodies of items that get these outcomes. A group has two bodies."""
    bodies = []
    for outcome in items.split():
        for _ in range(2 if form == "groups" else 1):
            identifier = uuid4()
            if outcome == "conflict":
                served.blocking.record_transaction(
                    transaction_id=identifier, user_id="other", kind="note", payload=0
                )
            elif outcome in TEMPORARY:
                refusal = Refusal(identifier.bytes, TEMPORARY[outcome], "planted", retry_after_s=0)
                served.refusals[identifier.bytes] = refusal
            bodies.append({"id": str(identifier)} | terms(served, form, outcome == "declined"))
    return bodies


def terms(served, form, is_declined):
    if form == "records":
        condition = {"if_last": str(uuid4())} if is_declined else {}
        return {"user_id": "meter", "kind": "note", "payload": 1} | condition
    amount = "1000" if is_declined else "0.01"
    return {"from": served.ada, "to": served.shop, "amount": amount, "currency": "EUR"}


def request_of(form, bodies):
    operations = [{"transfer": body} for body in bodies]
    groups = [{"atomic": operations[first : first + 2]} for first in range(0, len(bodies), 2)]
    return {
        "transfers": ("transfers/batch", {"transfers": bodies}),
        "operations": ("operations", {"operations": operations}),
        "groups": ("operations", {"operations": groups}),
        "records": ("transaction-batches", {"transactions": bodies}),
    }[form]


def after_retries(items):
    return ["posted" if outcome in TEMPORARY else outcome for outcome in items.split()]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("row", TABLE, ids=lambda row: row[0])
def test_status_of_a_route(served, form, row):
    items, status, kind, may_retry, _ = row
    path, body = request_of(form, prepare(served, form, items))
    url, headers = f"{served.url}/api/v1/ledger/{path}", bearer(served.tokens["admin"])
    response = served.http.post(url, json=body, headers=headers)
    document = response.json()
    if form == "records" and status == 200:
        status = 207 if "declined" in items else 201
    assert status == response.status_code
    assert (kind and f"urn:bitnexus:problem:{kind}") == document.get("type")
    assert may_retry == ("retry-after" in response.headers)
    listed = [
        item.get("problem", item).get("type", item.get("status", "posted")).rpartition(":")[2]
        for item in document["receipts" if form == "records" else "results"]
    ]
    assert items.split() == listed[:: 2 if form == "groups" else 1]


def start(ledger, form, bodies):
    """Make a call that is not a `with` block."""
    if form == "records":
        return ledger.record_transactions(msgspec.convert(bodies, list[NewTransaction]))
    return ledger.transfers(msgspec.convert(bodies, list[NewTransfer]))


def fill(batch, form, bodies):
    """Return the batch's groups, or else the batch."""
    lists = []
    for first in range(0, len(bodies), 2):
        with batch.atomic() if form == "groups" else nullcontext(batch) as operations:
            for body in bodies[first : first + 2]:
                operations.transfer(body["from"], body["to"], body["amount"], "EUR", id=body["id"])
        lists.append(operations)
    return lists


def outcomes_of(form, lists):
    if form != "groups":
        return lists[0].results
    outcomes = []
    for group in lists:
        try:
            outcomes.append(group.results[0])
        except ConflictError as error:
            outcomes.append(error)
    return outcomes


def send_blocking(served, form, bodies):
    if form in {"transfers", "records"}:
        return start(served.blocking, form, bodies)
    with suppress(BatchError), served.blocking.batch() as batch:
        lists = fill(batch, form, bodies)
    return outcomes_of(form, lists)


def send_async(served, form, bodies):
    async def send():
        async with LedgerClient(served.url, token=served.tokens["admin"]) as ledger:
            if form in {"transfers", "records"}:
                return await start(ledger, form, bodies)
            with suppress(BatchError):
                async with ledger.batch() as batch:
                    lists = fill(batch, form, bodies)
            return outcomes_of(form, lists)

    return asyncio.run(send())


@pytest.mark.parametrize("send", [send_blocking, send_async])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("items", [row[0] for row in TABLE])
def test_outcomes_of_a_python_client(served, send, form, items):
    try:
        outcomes = send(served, form, prepare(served, form, items))
    except BatchError as error:
        outcomes = error.outcomes
    names = {ConflictError: "conflict", DeclinedError: "declined"}
    listed = [names.get(type(one)) or getattr(one, "status", "posted") for one in outcomes]
    assert after_retries(items) == listed


@pytest.mark.parametrize("form", ["operations", "groups"])
@pytest.mark.parametrize("row", TABLE, ids=lambda row: row[0])
def test_exit_code_of_the_command(served, command, tmp_path, form, row):
    items, *_, code = row
    (file := tmp_path / "batch.json").write_text(
        json.dumps(request_of(form, prepare(served, form, items))[1])
    )
    results = command(f"operations {file} --json", code).document["results"]
    listed = [one["status"].replace("failed", "conflict") for one in results]
    assert after_retries(items) == listed[:: 2 if form == "groups" else 1]


def test_an_exit_code_does_not_hide_an_unknown_outcome():
    conflict = ConflictError(make_problem(ProblemKind.CONFLICT, "taken"))
    error = batch_error([conflict, UnknownOutcomeError(UUID(int=1), "no leader")], 3)
    assert ExitCode.UNKNOWN_FATE == error.exit_code
    assert str(error).startswith("2 of 3 operations failed: ")


def test_the_problems_of_a_batch_of_transfers_at_release_0_13_are_read():
    problem = make_problem(ProblemKind.UNKNOWN, "no leader")
    body = msgspec.json.encode(msgspec.to_builtins(problem) | {"receipts": [problem] * 2})
    assert [problem] * 2 == writes._transfers_in(Response("http://node", 503, {}, body))


@pytest.mark.asyncio
@pytest.mark.parametrize("users", [None, ["ada", "bob"], ["ada"]])
async def test_an_event_names_the_cause_of_a_declined_group_if_its_reader_may_see_it(users):
    async with AsyncMemoryLedger() as ledger:
        for name in ("ada", "bob"):
            await ledger.open_account(name, currency="EUR", floor=-10)
        async with ledger.batch() as batch:
            with batch.atomic() as funds:
                funds.transfer("ada", "bob", 1, "EUR")
                funds.transfer("bob", "ada", 99, "EUR")
            with batch.atomic() as opening:  # a declined opening has no event of its own
                opening.open_account("bob", currency="USD")
                opening.transfer("ada", "bob", 1, "EUR")
        client, index = ledger.client(may="read", users=users or ()), batch.results[0].index
        streams = [client.filtered_events(index), *([] if users else [client.events(index)])]
        for stream in streams:
            async with aclosing(stream):
                transfers = (await anext(stream)).transfers
            causes = [one.group.cause for one in transfers if one.reason == "group_declined"]
            if users == ["ada"]:
                assert [msgspec.UNSET] * 2 == causes
            else:
                assert [
                    (funds.results[1].id, 1, "insufficient_funds", "bob"),
                    (opening.results[0].id, 0, "account_exists", "bob"),
                ] == list(map(msgspec.structs.astuple, causes))
