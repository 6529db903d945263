"""Unscoped tokens read authors, and no response or event for a scoped token contains a name.

The read routes come from the route table, so a new route is checked too.
"""

import asyncio
from base64 import b64encode
from types import SimpleNamespace

import httpx
import msgspec
import pytest
import pytest_asyncio

from bitnexus import AccessError, LedgerClient, NotProvedError
from bitnexus.cluster.relay.events import RawBlock
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.books import account_views
from bitnexus.node.client.calls import proofs as proof_calls
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from tests.node.access_stage import bearer
from tests.node.api.openapi_checks import check_response
from tests.node.api.route_cases import READS, ROUTE_OF, Case, Subjects, build_request, read_cases
from tests.node.books_stage import pay, served_books
from tests.node.cli_stage import run
from tests.support.own_cluster import trusting

pytestmark = pytest.mark.asyncio(loop_scope="module")

AUTHOR, DAY = "clerk-7q3zx", "2026-01-31"
SCOPED_RIGHTS = ALL_RIGHTS - {Right.ADMINISTER}
TOKENS = {
    AUTHOR: (ALL_RIGHTS, []),
    "admin": (ALL_RIGHTS, []),
    "bob": (SCOPED_RIGHTS, ["bob", "bob:*", "shop"]),
    "everyone": (SCOPED_RIGHTS, ["b*", "s*"]),
}
SCOPED = ["bob", "everyone"]
SHOW_AUTHORS = {
    *("listEntries", "getStatement", "listHolds", "listIncomingHolds", "listActivity"),
    *("findTransfers", "readTransfer", "listFollowUps", "readGroup", "listPeriodLocks"),
    *("listTransactions", "readTransaction", "readTransactionByKey", "readBlock", "followBlocks"),
    "listTokens",
}


def payment(name, amount="5", **more):
    return pay("bob", "shop", amount, id=f"bob:{name}", date=DAY, reference="r", **more)


def opening(name, **more):
    return {"account": name, "currency": "EUR", "id": f"{name}:open", **more}


RECORD = {"user_id": "bob", "kind": "k", "payload": 1}
GROUP = [{"transfer": payment("member")}, {"open": opening("bob:savings")}]
WRITES = [
    ("POST", "accounts", opening("bob", floor="-100")),
    ("POST", "accounts", opening("shop")),
    ("POST", "transfers", payment("paid")),
    ("POST", "transfers", payment("described", metadata={"a": 1}, if_version={"bob": 2})),
    ("POST", "transfers", payment("declined", "999")),
    ("POST", "transfers", payment("hold", hold_s=3600)),
    ("POST", "transfers", payment("card", hold_s=3600)),
    ("POST", "transfers/bob:card/capture", {"id": "bob:capture"}),
    ("POST", "transfers/bob:hold/increase", {"id": "bob:increase", "amount": "1"}),
    ("POST", "transfers/bob:hold/void", {"id": "bob:void", "amount": "1"}),
    ("POST", "transfers/bob:paid/reverse", {"id": "bob:reversal"}),
    ("POST", "transfers/batch", {"transfers": [payment("one"), payment("two", "999")]}),
    ("POST", "operations", {"atomic": True, "operations": GROUP}),
    ("POST", "operations", {"atomic": True, "operations": GROUP, "dry_run": True}),
    ("PATCH", "accounts/bob:savings", {"id": "bob:freeze", "frozen": "all"}),
    ("POST", "period-locks", {"id": "bob:lock", "through": "2020-01-31"}),
    ("POST", "transaction-batches", {"transactions": [RECORD | {"user_id": "bob:b", "key": "b"}]}),
    ("POST", "transactions", RECORD | {"key": "k", "if_last": None}),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def stage(tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("authors"), TOKENS) as books:
        await books.node.administration.upgrade(timeout_s=60)
        written = [await books.send(*write, token=AUTHOR) for write in WRITES]
        assert [409] == [one.status_code for one in written if not one.is_success]
        record = written[-1].json()
        plain = await books.post("transactions", RECORD)
        of = Subjects(
            **dict.fromkeys(["payer", "searched", "user"], "bob"),
            **{name: f"bob:{name}" for name in ("hold", "reversal", "member")},
            payee="shop",
            name_lists=[["bob"]],
            reference="r",
            day=DAY,
            kind="k",
            key="k",
            record=record["id"],
            blocks=list(range(record["index"] + 1)),
        )
        cases = read_cases(of)
        cases["proveTransaction"] = [Case(plain.json()["id"])]
        cases["proveDecision"] += map(Case, ["bob:declined", "bob:lock", "bob:freeze", of.record])
        url = books.http.base_url.join("/")
        async with httpx.AsyncClient(base_url=url, trust_env=False, timeout=60) as http:
            document = (await http.get("openapi.json")).json()
            yield SimpleNamespace(books=books, http=http, cases=cases, document=document)


def has_author(response):
    """Return True if a response has the name as text, in hex, or in base64 at any offset."""
    name = AUTHOR.encode()
    forms = [name, name.hex().encode(), *(b64encode(name[at : at + 9]) for at in range(3))]
    content = response.content + str(response.headers).encode()
    return any(form in content for form in forms)


async def read_all(stage, route, token):
    """Return the response to each case of a route. A stream ends with its first event."""
    found, headers = [], bearer(stage.books.tokens[token])
    for case in stage.cases[route.operation_id]:
        request = build_request(stage.http, route, case, headers)
        response, body = await stage.http.send(request, stream=True), b""
        async for chunk in response.aiter_raw():
            body += chunk
            if "event-stream" in response.headers["content-type"] and b"}\n\n" in body:
                break
        await response.aclose()
        found.append(httpx.Response(response.status_code, headers=response.headers, content=body))
    return found


def client(stage, token):
    return LedgerClient(str(stage.http.base_url), token=stage.books.tokens[token])


@pytest.mark.parametrize("route", READS, ids=lambda one: one.operation_id)
async def test_read_shows_authors_only_without_a_scope(stage, route):
    responses = await read_all(stage, route, "admin")
    assert (route.operation_id in SHOW_AUTHORS) == any(map(has_author, responses))
    for response in filter(has_author, responses):
        check_response(stage.document, "GET", route.path, response)
    for token in SCOPED:
        scoped = await read_all(stage, route, token)
        assert not any(map(has_author, scoped))
        if route.operation_id in SHOW_AUTHORS - {"readBlock", "listTokens"}:
            assert any(one.is_success for one in scoped)


async def test_sweep_detects_a_view_that_ignores_the_scope(stage, monkeypatch):
    monkeypatch.setattr(account_views, "author_shown", lambda decision, _scope: decision.author)
    for name in ("listEntries", "listPeriodLocks", "readTransfer", "followBlocks"):
        assert any(map(has_author, await read_all(stage, ROUTE_OF[name], "everyone")))


@pytest.mark.parametrize("write", WRITES, ids=lambda one: one[1])
async def test_retry_shows_the_first_author_only_without_a_scope(stage, write):
    _, path, body = write
    response = await stage.books.send(*write)
    is_shown = path.startswith(("transfers", "operations", "period-locks"))
    assert (is_shown and response.is_success and "dry_run" not in body) == has_author(response)
    for token in SCOPED:
        scoped = await stage.books.send(*write, token=token)
        assert (403 if path == "period-locks" else response.status_code) == scoped.status_code
        assert not has_author(scoped)


async def test_retries_cover_every_write_for_scoped_tokens():
    paths = {path.rpartition("/")[2] for _, path, _ in WRITES} | {"{account}"}
    writes = [one for one in ROUTES if one.method != "GET" and one.for_users]
    assert {one.path.rpartition("/")[2] for one in writes} <= paths


@pytest.mark.parametrize("token", ["admin", *SCOPED])
async def test_events_and_webhooks_have_the_author_of_every_operation(stage, token):
    last, shown, webhooks = stage.cases["readBlock"][-1].subject, {}, []
    async with client(stage, token) as ledger:
        async for block in ledger.filtered_events(0, user_prefix="bob"):
            for field in ("transfers", "accounts", "locks", "transactions"):
                for item in getattr(block, field):
                    if getattr(item, "user_id", "bob") == "bob":  # not the plain record
                        shown.setdefault(field, set()).add(item.author or None)
            if block.index >= last:
                break
    expected = AUTHOR if token == "admin" else None
    assert [{expected}] * 4 == list(shown.values())
    for response in await read_all(stage, ROUTE_OF["followBlocks"], token):
        data = response.content.partition(b"data: ")[2].partition(b"\n")[0]
        if data and b'"sealer"' not in data:
            webhooks += msgspec.json.decode(data, type=RawBlock).webhooks
    bodies = [msgspec.json.decode(webhook.body) for _, webhook in webhooks]
    assert {"transfer", "account", "period"} == {one["type"].partition(".")[0] for one in bodies}
    assert {expected} == {one["data"].get("author") for one in bodies}


async def test_entry_of_a_freeze_has_its_author(stage):
    async with client(stage, "admin") as ledger:
        await ledger.update_account("bob:savings", frozen="none")
        entries = [(one.freeze, one.author) async for one in ledger.entries("bob:savings")]
    assert [("none", "admin"), ("all", AUTHOR), (msgspec.UNSET, AUTHOR)] == entries


@pytest.mark.parametrize("token", SCOPED)
async def test_scoped_token_cannot_request_the_author_of_a_proof(stage, token):
    async with client(stage, token) as ledger:
        with pytest.raises(AccessError, match="cannot read authors"):
            await ledger.decision_proof("bob:paid", author=True)


async def test_client_rejects_an_author_that_it_did_not_request(stage, monkeypatch):
    async with client(stage, "admin") as ledger:
        assert AUTHOR == (await ledger.decision_proof("bob:paid", author=True)).author
        monkeypatch.setattr(proof_calls, "policy_parameters", lambda _: {"author": "true"})
        with pytest.raises(NotProvedError, match="another proof"):
            await ledger.decision_proof("bob:paid")


async def test_commands_print_the_author_and_what_its_proof_shows(stage, tmp_path):
    books, file = stage.books, str(tmp_path / "proof.json")
    env = {"BITNEXUS_NODES": str(stage.http.base_url), "BITNEXUS_TOKEN": books.tokens["admin"]}
    trust = "--majority", "--cluster-id", books.node.cluster_id.hex()

    async def command(*arguments):
        result = await asyncio.to_thread(run, *arguments, env=env)
        assert 0 == result.code, result.stderr
        return " ".join((result.stdout + result.stderr).split())

    assert f"author {AUTHOR}" in await command("transfer", "bob:paid")
    assert AUTHOR in await command("lock-period")
    assert AUTHOR not in await command("proof", "get", "bob:paid")
    await command("proof", "get", "bob:paid", "--author", "--out", file, *trust)
    printed = await command("proof", "verify", file, "--paid", "shop", "5", "EUR", *trust)
    assert f"a node recorded the token {AUTHOR} as the author. Only the signatures" in printed
    assert f'"{AUTHOR}"' in await command("proof", "verify", file, trusting(file), "--json")
    plain = stage.cases["proveTransaction"][0].subject
    assert "the proof has no author" in await command("proof", "get", plain, "--author")
