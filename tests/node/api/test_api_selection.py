"""A user's history and totals by dates and kind, over HTTP."""

import uuid

import httpx
import pytest

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.api.handlers.reads import _user_ranges
from bitnexus.node.keys.access import Users, access_entry
from bitnexus.node.protocol.outcomes import UsersNotReadyError
from bitnexus.node.protocol.rights import Right
from tests.node.access_stage import bearer, guarded
from tests.node.api_fixture import TRANSACTIONS, problem_of
from tests.node.fake_ledger import START_US

TOTALS = "/api/v1/ledger/totals"
START = "2023-11-14T22:13:20Z"
"""The time of the in-memory node's first block. Blocks are one second apart."""
assert START_US == 1_700_000_000_000_000


def seal(stage, *payloads, user_id="ada", kind="payment"):
    """A block for each payload."""
    for payload in payloads:
        raw = encode_transaction(
            transaction_id=uuid.uuid4().bytes, user_id=user_id, kind=kind, payload=payload
        )
        stage.node.seal([raw])


async def shown(stage, **parameters):
    """The payloads on a page."""
    page = (await stage.get(f"{TRANSACTIONS}/ada", **parameters)).json()
    return [row["payload"] for row in page["transactions"]]


@pytest.mark.parametrize(
    ("period", "expected"),
    [
        ({"from": "2023-11-14T22:13:23Z"}, [5, 4, 3]),
        ({"to": "2023-11-14T22:13:23Z"}, [3, 2, 1]),
        ({"from": "2023-11-14T22:13:22Z", "to": "2023-11-14T23:13:24+01:00"}, [4, 3, 2]),
        ({"from": "2023-11-14T22:13:22.000001Z", "to": "2023-11-14T22:13:22.999999Z"}, []),
        ({"from": "2023-11-14", "to": "2023-11-14"}, [5, 4, 3, 2, 1]),
        ({"from": "2023-11-15"}, []),
        ({"to": "2023-11-13"}, []),
        ({"from": "0001-01-01", "to": "9999-12-31"}, [5, 4, 3, 2, 1]),
    ],
)
@pytest.mark.asyncio
async def test_both_ends_of_a_period_are_included(stage, period, expected):
    seal(stage, 1, 2, 3, 4, 5)
    assert expected == await shown(stage, **period)
    assert expected[::-1] == await shown(stage, order="asc", **period)


@pytest.mark.parametrize("order", ["asc", "desc"])
@pytest.mark.asyncio
async def test_pages_of_a_period_follow_each_other(stage, order):
    seal(stage, *range(1, 10))
    period = {"from": "2023-11-14T22:13:22Z", "to": "2023-11-14T22:13:28Z", "order": order}
    pages = await stage.pages(f"{TRANSACTIONS}/ada", limit="2", **period)
    seen = [row["payload"] for page in pages for row in page["transactions"]]
    assert [2, 3, 4, 5, 6, 7, 8] == (seen if order == "asc" else seen[::-1])


@pytest.mark.parametrize(
    ("parameters", "fault"),
    [
        ({"from": "20.12.2026"}, "query.from"),
        ({"from": "2026-02-30"}, "query.from"),
        ({"from": "2026-12-20T10:00:00"}, "query.from"),
        ({"from": "20261220"}, "query.from"),
        ({"to": "2026-12-20 10:00:00Z"}, "query.to"),
        ({"to": "\u0662026-12-20"}, "query.to"),
        ({"to": ""}, "query.to"),
        ({"from": "2026-12-21", "to": "2026-12-20"}, "query.to"),
        ({"kind": ""}, "query.kind"),
        ({"kind": "k" * 65}, "query.kind"),
        ({"kind": "a\0"}, "query.kind"),
    ],
)
@pytest.mark.parametrize("path", [TRANSACTIONS, TOTALS])
@pytest.mark.asyncio
async def test_an_invalid_parameter_is_named(stage, path, parameters, fault):
    problem = problem_of(await stage.get(f"{path}/ada", **parameters), 400, "invalid-request")
    assert [fault] == [one["path"] for one in problem["errors"]]


@pytest.mark.asyncio
async def test_a_rare_kind_is_searched_across_pages(stage, monkeypatch):
    """A slow search returns a short page, and its cursor resumes the search."""
    monkeypatch.setattr("bitnexus.node.api.handlers.reads.MAX_PIECES", 2)
    stage.node.searched = 3
    seal(stage, "old", kind="refund")
    seal(stage, *range(20))
    seal(stage, "new", kind="refund")
    assert ["new"] == await shown(stage, kind="refund")
    pages = await stage.pages(f"{TRANSACTIONS}/ada", kind="refund")
    assert [["new"], [], [], ["old"]] == [
        [row["payload"] for row in page["transactions"]] for page in pages
    ]


@pytest.mark.asyncio
async def test_an_empty_period_is_not_reported_as_an_invalid_name(stage):
    """A name that is no longer valid keeps its history, and a period of it may be empty."""
    seal(stage, 1, user_id=" ada")
    answer = await stage.get(f"{TRANSACTIONS}/%20ada", **{"from": "2025-01-01"})
    assert (200, []) == (answer.status_code, answer.json()["transactions"])
    problem_of(await stage.get(f"{TRANSACTIONS}/%20bob"), 400, "invalid-request")
    problem_of(await stage.get(f"{TOTALS}/%20bob"), 400, "invalid-request")


@pytest.mark.asyncio
async def test_totals_are_exact_and_report_excluded_rows(stage):
    seal(stage, *[{"amount": "0.10", "currency": "CHF"}] * 3)
    seal(stage, {"amount": "-90071992547409.93", "currency": "CHF"}, {"amount": 7})
    seal(stage, {"amount_cents": 1999, "currency": "EUR"}, kind="refund")
    seal(stage, {"amount": 1.5}, {"amount": True}, "text", {"amount": "1e3"}, {"amount": "NaN"})
    seal(stage, {"amount": "5"}, user_id="bob")
    answer = (await stage.get(f"{TOTALS}/ada")).json()
    assert {
        "user_id": "ada",
        "totals": [
            {"kind": "payment", "currency": None, "amount": "7", "transactions": 1},
            {
                "kind": "payment",
                "currency": "CHF",
                "amount": "-90071992547409.63",
                "transactions": 4,
            },
            {"kind": "refund", "currency": "EUR", "amount": "19.99", "transactions": 1},
        ],
        "without_amount": 5,
        "next": None,
        "read_index": 12,
    } == answer
    first = (await stage.get(f"{TOTALS}/ada", to="2023-11-14T22:13:22Z", kind="payment")).json()
    assert [("0.20", 2)] == [(one["amount"], one["transactions"]) for one in first["totals"]]


@pytest.mark.asyncio
async def test_totals_of_a_long_history_are_whole_or_in_parts(stage, monkeypatch):
    """A request without `limit` never receives partial totals."""
    monkeypatch.setattr("bitnexus.node.api.handlers.reads.MAX_ADDED", 200)
    raws = [
        encode_transaction(
            transaction_id=uuid.uuid4().bytes, user_id="ada", kind="k", payload={"amount": 1}
        )
        for _ in range(201)
    ]
    stage.node.seal(raws[:200])
    assert "200" == (await stage.get(f"{TOTALS}/ada")).json()["totals"][0]["amount"]
    stage.node.seal(raws[200:])
    problem = problem_of(await stage.get(f"{TOTALS}/ada"), 400, "invalid-request")
    assert ["query.limit"] == [one["path"] for one in problem["errors"]]
    assert "more than 200 transactions" in problem["detail"]
    parts = await stage.pages(f"{TOTALS}/ada", limit="150")
    assert ["150", "51"] == [part["totals"][0]["amount"] for part in parts]
    monkeypatch.setattr("bitnexus.node.api.handlers.reads.MAX_ADDED_BYTES", 1)
    parts = await stage.pages(f"{TOTALS}/ada", limit="150")
    assert ["100", "100", "1"] == [part["totals"][0]["amount"] for part in parts]


@pytest.mark.asyncio
async def test_too_many_sums_are_reported_as_the_limit(stage, monkeypatch):
    monkeypatch.setattr("bitnexus.node.api.handlers.reads.MAX_SUMS", 2)
    monkeypatch.setattr("bitnexus.node.api.handlers.reads.PIECE_ROWS", 1)
    seal(stage, *[{"amount": 1, "currency": code} for code in ("CHF", "EUR", "JPY", "USD")])
    problem = problem_of(await stage.get(f"{TOTALS}/ada"), 400, "invalid-request")
    assert "more than 2 combinations of kind and currency" in problem["detail"]


@pytest.mark.asyncio
async def test_long_search_for_a_kind_is_reported_as_the_limit(stage, monkeypatch):
    seal(stage, *[{"amount": 1}] * 4)
    select = stage.node.select
    monkeypatch.setattr("bitnexus.node.api.handlers.reads.MAX_ADDED", 200)
    monkeypatch.setattr(stage.node, "select", lambda wanted, **_: select(wanted, limit=1))
    problem = problem_of(await stage.get(f"{TOTALS}/ada", kind="payment"), 400, "invalid-request")
    assert "scan limit after 2 matching transactions" in problem["detail"]


@pytest.mark.parametrize("period", [{}, {"to": "2030-01-01"}])
@pytest.mark.asyncio
async def test_totals_exclude_blocks_applied_after_the_read_index(stage, monkeypatch, period):
    seal(stage, {"amount": "1"}, {"amount": "2"})

    async def confirm_then_apply_another(*, timeout_s):
        read_index = stage.node.applied_index
        seal(stage, {"amount": "4"})
        return read_index

    monkeypatch.setattr(stage.node, "read_barrier", confirm_then_apply_another)
    page = (await stage.get(f"{TOTALS}/ada", **period)).json()
    assert (2, 3) == (page["read_index"], stage.node.applied_index)
    assert [("3", 2)] == [(one["amount"], one["transactions"]) for one in page["totals"]]


USERS = "/api/v1/ledger/users"
NAMES = ["Zoe", "ada", "adam", "bob", "shop-1", "shop-2", "\u00e9ve"]


def listed(page):
    return [one["user_id"] for one in page["users"]]


@pytest.mark.asyncio
async def test_users_are_listed_by_prefix_and_in_pages(stage):
    for name in reversed(NAMES):
        await stage.record(name)
    assert listed((await stage.get(USERS)).json()) == NAMES, "the cluster is no user"
    assert ["ada", "adam"] == listed((await stage.get(USERS, prefix="ad")).json())
    pages = await stage.pages(USERS, limit="3")
    assert [NAMES[:3], NAMES[3:6], NAMES[6:]] == [listed(page) for page in pages]
    assert 7 == pages[-1]["read_index"]


@pytest.mark.asyncio
async def test_an_incomplete_user_list_requires_a_retry(stage):
    stage.node.fault = UsersNotReadyError("not ready yet")
    answer = await stage.get(USERS)
    assert "not ready yet" in problem_of(answer, 503, "unavailable")["detail"]
    assert answer.headers["retry-after"].isdigit()


@pytest.mark.asyncio
async def test_an_invalid_name_is_refused(stage):
    for parameter in ("prefix", "after"):
        for text in ("a\0", "a" * 257):
            problem = problem_of(
                await stage.get(USERS, **{parameter: text}), 400, "invalid-request"
            )
            assert [f"query.{parameter}"] == [one["path"] for one in problem["errors"]]


@pytest.mark.asyncio
async def test_a_scoped_client_lists_only_its_users(tmp_path):
    both = frozenset({Right.RECORD, Right.READ})
    async with guarded(tmp_path) as (server, _):
        entries = [("held", ("shop-*", "ada", "nobody")), ("free", ())]
        (tmp_path / "access.toml").write_text(
            "".join(access_entry(name, name, both, patterns) for name, patterns in entries)
        )
        server._renew()
        async with httpx.AsyncClient(base_url=server.url, trust_env=False) as http:
            for name in NAMES:
                body = {"user_id": name, "kind": "k", "payload": 1}
                await http.post(TRANSACTIONS, json=body, headers=bearer("free"))
            for query, expected in (
                ("", ["ada", "shop-1", "shop-2"]),
                ("?limit=1&after=ada", ["shop-1"]),
                ("?prefix=shop-2", ["shop-2"]),
                ("?prefix=b", []),
            ):
                answer = await http.get(USERS + query, headers=bearer("held"))
                assert expected == listed(answer.json())


def test_ranges_of_names_are_in_order_and_apart():
    users = Users(frozenset({"b", "shop-1", "shop"}), ("shop-", "a", "shop-1", "ab"))
    assert [("a", False), ("b", True), ("shop", True), ("shop-", False)] == _user_ranges(users, "")
    assert [("shop-17", False)] == _user_ranges(users, "shop-17")
    assert [("", False)] == _user_ranges(None, "")
