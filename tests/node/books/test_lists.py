"""Every list equals a plain model at every page size, with the date index and without it."""

import re
from itertools import count
from random import Random

import msgspec
import pytest

from bitnexus import DeclinedError, LedgerClient
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.books import all_follow_ups, decision_sets, hold_reads, read_budget
from bitnexus.node.protocol.rights import Right
from bitnexus.testing import AsyncMemoryLedger
from tests.node.books.list_model import History
from tests.node.books_stage import served_books

pytestmark = pytest.mark.asyncio

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 30))]
BASE = "/api/v1/ledger/"
KEYS = {
    "transfers": "id",
    "locks": "id",
    "transactions": "id",
    "entries": "transfer",
    "accounts": "account",
    "users": "user_id",
}
WITHOUT_MODEL = {"proveStatement", "addUpAmounts", "listTokens"}
"""Proofs are verified, the pages of totals are partial sums, and tokens have no page size."""


async def listed(ledger, path, query, field, limit):
    keys, position = [], {"limit": str(limit)}
    for pages in count():
        assert pages < 2_000, "the list does not end"
        response = await ledger._session.fetch(BASE + path, query | position)
        page = msgspec.json.decode(response.content)
        assert len(page[field]) <= limit
        key = KEYS.get(field, "name" if path == "account-tree" else "transfer")
        keys += [item[key] for item in page[field]]
        if page["next"] is None:
            break
        position["after"] = page["next"]
    return keys


async def check(ledger, history, limits):
    """`limits` returns the page sizes for a list's length."""
    for path, query, field, expected in history.lists():
        for limit in limits(len(expected)):
            keys = await listed(ledger, path, query, field, limit)
            if isinstance(expected, set):
                assert sorted(expected) == sorted(keys), (path, query, limit)
            else:
                assert expected == keys, (path, query, limit)


def every_size(length):
    return range(1, length + 2)


async def check_all(ledger, seed, monkeypatch, limits=every_size):
    history = History(Random(seed))
    await history.write(ledger, batches=12 if seed else 8)
    await check(ledger, history, limits)
    # Now a search ends its page after each item, and reads its follow-ups in several steps.
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", 0)
    monkeypatch.setattr(all_follow_ups, "STEP_ROWS", 2)
    monkeypatch.setattr(decision_sets, "_STEP_FOLLOW_UPS", 1)
    monkeypatch.setattr(hold_reads, "STEP_ROWS", 2)
    await check(ledger, history, lambda _: [100])


@pytest.mark.parametrize("seed", SEEDS)
async def test_lists_in_memory_equal_the_model(seed, monkeypatch):
    async with AsyncMemoryLedger() as ledger:
        await check_all(ledger, seed, monkeypatch)


@pytest.mark.usefixtures("always_indexed")
@pytest.mark.parametrize("seed", SEEDS)
async def test_lists_of_a_node_with_a_date_index_equal_the_model(seed, monkeypatch, tmp_path):
    async with (
        served_books(
            tmp_path, {"admin": (frozenset(Right), ())}, 1, initial_chain_format=5
        ) as books,
        LedgerClient(books.url, token=books.tokens["admin"], timeout_s=120) as ledger,
    ):
        await check_all(ledger, seed, monkeypatch, every_size if seed else lambda _: [1, 3])
        assert books.node.metrics["date_index_records_read_total"]


async def test_every_route_with_pages_has_a_model():
    async with AsyncMemoryLedger() as ledger:
        history = History(Random(0))
        await history.write(ledger, batches=0)
    paths = [BASE + path for path, *_ in history.lists()]
    assert WITHOUT_MODEL == {
        route.operation_id
        for route in ROUTES
        if any(parameter.name == "after" for parameter in route.parameters)
        and not any(re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", route.path), path) for path in paths)
    }


async def test_a_search_discloses_nothing_through_a_declined_follow_up():
    async with AsyncMemoryLedger() as ledger:
        for name in ("ada", "shop"):
            await ledger.open_account(name, currency="EUR", floor=-10)
        texts = {"reference": "order", "metadata": {"card": "k1"}, "hold_s": 60}
        await ledger.transfer("ada", "shop", 5, "EUR", id="hold", **texts)
        for declined in (
            ledger.increase("hold", amount=50),
            ledger.transfer("ada", "shop", 50, "EUR", id="declined", **texts),
            ledger.capture("declined"),
        ):
            with pytest.raises(DeclinedError):
                await declined
        for user, kinds in [("ada", ["hold", "increase", "hold"]), ("shop", ["hold"])]:
            client = ledger.client(may="read", users=user)
            by_reference = client.find_transfers("order", follow_ups="all")
            assert kinds == [one.kind async for one in by_reference]
            assert kinds == [one.kind async for one in client.activity(metadata={"card": "k1"})]
