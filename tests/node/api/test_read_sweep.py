"""Every read route matches the OpenAPI document, and hides other customers from a scoped token.

The routes come from the route table, and their requests from `route_cases.py`.
"""

import ast
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio

from bitnexus.node.books.transfer_reads import TransferReader
from bitnexus.node.protocol.rights import Right
from tests.house_rules import ROOT
from tests.node.access_stage import bearer
from tests.node.api.openapi_checks import check_response
from tests.node.api.route_cases import READS, ROUTE_OF, Subjects, build_request, read_cases
from tests.node.api.route_rights import PUBLIC
from tests.node.books_stage import served_books

pytestmark = pytest.mark.asyncio(loop_scope="module")

MARK, AMOUNT = "private-mark", "73519.46"
"""No request contains these values, so an error message cannot echo them."""
TOKENS = {
    "admin": (frozenset(Right), []),
    "foreign": (frozenset(Right) - {Right.ADMINISTER, Right.LOCK}, ["ada:*"]),
}
WITHOUT_CUSTOMERS = PUBLIC | {
    *("readHead", "proveConsistency", "readAccess", "readCluster", "listMembers", "readMetrics"),
    *("listPeriodLocks", "listBlocks", "listTokens"),
}
"""Every other route must show a private value to an unscoped token, or its test proves nothing."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def stage(tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("sweep"), TOKENS) as books:
        node, details = books.node, {"memo": MARK, "reference": "r", "date": "2026-01-31"}
        for name in ("ada:main", "bob", "shop", MARK):
            await node.open_account(name, currency="EUR", floor=None)
        async with node.atomic() as group:
            group.transfer("bob", MARK, AMOUNT, "EUR", id="member", **details)
            group.transfer("bob", "shop", 5, "EUR", id="paid", **details)
            group.transfer("bob", "shop", 5, "EUR", id="hold", hold_s=3600, **details)
        await books.post("transfers/hold/increase", {"amount": "1", "memo": MARK})
        await node.reverse("paid", id="reversal", memo=MARK)
        record = {"kind": "k", "key": "k", "payload": {"amount": AMOUNT}}
        await books.post("transactions", record | {"user_id": f"b-{MARK}"})
        receipt = (await books.post("transactions", record | {"user_id": "bob"})).json()
        await books.post("transactions", {"user_id": "ada:main", "kind": "last", "payload": 1})
        of = Subjects(
            **dict.fromkeys(["payer", "searched", "user"], "bob"),
            **{name: name for name in ("hold", "reversal", "member")},
            payee="shop",
            name_lists=[["bob", "ada:main"]],
            reference="r",
            day=details["date"],
            kind="k",
            key="k",
            record=receipt["id"],
            blocks=[(await node.get_transfer("member")).index, receipt["index"]],
        )
        books.http.base_url = books.http.base_url.join("/")
        document = await books.read("openapi.json")
        yield SimpleNamespace(books=books, cases=read_cases(of), document=document)


async def responses(stage, route, token):
    """Yield the response to each case of a route. A stream ends with its first event."""
    http, headers = stage.books.http, bearer(stage.books.tokens[token])
    for case in stage.cases[route.operation_id]:
        response = await http.send(build_request(http, route, case, headers), stream=True)
        is_stream, body = "event-stream" in response.headers["content-type"], b""
        async for chunk in response.aiter_raw():
            body += chunk
            if is_stream and b"}\n\n" in body:
                break
        await response.aclose()
        yield httpx.Response(response.status_code, headers=response.headers, content=body)


async def discloses(stage, route, token):
    found = [one async for one in responses(stage, route, token)]
    if route.operation_id == "findReceipt":
        return any(one.json()["status"] != "unknown" for one in found)
    if route.operation_id in {"proveTransaction", "proveDecision", "proveStatement"}:
        return any(one.is_success for one in found)  # a proof's content is encoded
    return any(MARK in one.text or AMOUNT in one.text for one in found)


@pytest.mark.parametrize("route", READS, ids=lambda one: one.operation_id)
async def test_a_read_matches_the_document(stage, route):
    async for response in responses(stage, route, "admin"):
        assert 200 == response.status_code, response.text
        check_response(stage.document, "GET", route.path, response)


@pytest.mark.parametrize("route", READS, ids=lambda one: one.operation_id)
async def test_a_read_hides_other_customers(stage, route):
    assert (route.operation_id not in WITHOUT_CUSTOMERS) == await discloses(stage, route, "admin")
    assert not await discloses(stage, route, "foreign")


async def test_the_sweep_detects_a_route_that_ignores_the_scope(stage, monkeypatch):
    get = TransferReader.get
    monkeypatch.setattr(TransferReader, "get", lambda self, found, _scope: get(self, found, None))
    assert await discloses(stage, ROUTE_OF["readTransfer"], "foreign")


async def test_no_reader_has_a_default_scope():
    """The scope None reads every customer, so a caller must not get it by omission."""
    for package in ("api", "books", "proofs", "runtime"):
        for file in (ROOT / "node" / package).rglob("*.py"):
            for part in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(part, ast.arguments):
                    defaults = [
                        *zip(part.args[::-1], part.defaults[::-1], strict=False),
                        *zip(part.kwonlyargs, part.kw_defaults, strict=True),
                    ]
                    assert "scope" not in [one.arg for one, value in defaults if value], file
