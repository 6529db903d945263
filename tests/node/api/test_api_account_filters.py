"""The filters of the list of accounts by balance and by metadata."""

import asyncio
from decimal import Decimal
from random import Random
from types import SimpleNamespace

import pytest

from bitnexus import UsageError
from bitnexus.node.api.handlers import account_reads as handlers
from bitnexus.node.books import account_reads, read_budget
from bitnexus.testing import AsyncMemoryLedger
from tests.node.books_stage import served_books
from tests.node.payment_books import node_of

pytestmark = pytest.mark.asyncio

BOUNDS = [None, None, "-2", "-0.01", "-0.000000000000000001", "0", "0.015", "2.00"]
TIERS = ["a+b é", "1", 1, True, None, [1]]
MATCHING_TIERS = {"a+b é": ["'a+b é'"], "1": ["'1'", "1"], True: ["True"]}


async def random_ledger(random):
    ledger = AsyncMemoryLedger()
    async with ledger.batch() as batch:
        batch.open_account("bank", currency="EUR", decimals=18, floor=None)
        for number in range(70):
            name, decimals = f"{random.choice('ab')}:{number}", random.choice([0, 2, 18])
            metadata = random.choice([None, *({"tier": one} for one in TIERS)])
            batch.open_account(
                name, currency="EUR", decimals=decimals, floor=None, metadata=metadata
            )
            amount = Decimal(random.randint(1, 3)).scaleb(-decimals)
            hold_s = random.choice([None, None, 999])
            batch.transfer(*random.sample([name, "bank"], 2), amount, "EUR", hold_s=hold_s)
            if random.random() < 0.3:
                batch.update_account(name, metadata={"tier": random.choice(TIERS)})
    return ledger


@pytest.mark.parametrize("seed", range(4))
async def test_the_pages_have_each_matching_account_in_the_scope_once(seed, monkeypatch):
    random = Random(seed)
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", seed % 2 * read_budget.SEARCHED_BYTES)
    monkeypatch.setattr(handlers, "_MAX_CHECKED_STATES", 25 if seed < 2 else 2_000)
    async with await random_ledger(random) as ledger:
        clients = [ledger, ledger.client(may="read", users="a:*")]
        for _ in range(25):
            client, match = random.choice(clients), random.choice([None, "*:*"])
            low, high = random.choices(BOUNDS, k=2)
            if low and high:
                low, high = sorted([low, high], key=Decimal)
            tier = random.choice([None, None, *MATCHING_TIERS])
            expected = [
                one
                async for one in client.accounts(match=match)
                if Decimal(low or "-inf") <= one.balance <= Decimal(high or "inf")
                and (not tier or repr((one.metadata or {}).get("tier")) in MATCHING_TIERS[tier])
            ]
            filters = {"min_balance": low, "max_balance": high, "metadata": tier and {"tier": tier}}
            found = client.accounts(match=match, **filters, page_size=random.choice([1, 7, 100]))
            assert expected == [one async for one in found]


@pytest.mark.parametrize(
    "limit",
    [
        (read_budget, "SEARCHED_BYTES", 0),
        (handlers, "PAGE_SHARE", 0),
        (handlers, "_MAX_CHECKED_STATES", 20),
    ],
)
async def test_a_page_without_a_match_ends_at_each_limit(limit, monkeypatch):
    async with await random_ledger(Random(0)) as ledger:
        client = ledger.client(may="read", users="b:*")
        names = [one.account async for one in client.accounts()]
        monkeypatch.setattr(*limit)
        page = await client.accounts_page(metadata={"tier": "absent"})
        assert ([], names[19]) == (page.accounts, page.next)


@pytest.mark.parametrize(("writing_s", "paused_s"), [(0, 0), (0.003, 0.004), (999, 4 * 0.008)])
async def test_a_scan_pauses_for_writes_but_always_ends(writing_s, paused_s, monkeypatch):
    sleeps = []

    async def sleep(seconds):
        sleeps.append(seconds)

    async with await random_ledger(Random(0)) as ledger:
        monkeypatch.setattr(account_reads, "asyncio", SimpleNamespace(sleep=sleep))
        monkeypatch.setattr(account_reads, "time", SimpleNamespace(monotonic=lambda: sum(sleeps)))
        is_writing = property(lambda _: sum(sleeps) < writing_s)
        monkeypatch.setattr(type(node_of(ledger)), "is_writing", is_writing)
        assert (await ledger.accounts_page(min_balance=999)).next is None
        assert pytest.approx(paused_s, rel=0.25) == sum(sleeps)


async def test_the_client_rejects_an_inexact_bound():
    async with AsyncMemoryLedger() as ledger:
        with pytest.raises(UsageError, match="max_balance"):
            await ledger.accounts_page(max_balance=-0.01)


async def test_a_real_node_names_an_invalid_filter_and_reports_its_writes(tmp_path):
    malformed = ["", "1,5", "1e3", "NaN", "--1", "9" * 39, "0." + "1" * 19]
    queries = [{name: text} for name in ("min_balance", "max_balance") for text in malformed]
    queries += [{"max_balance": "-2", "min_balance": "-1"}, {"metadata": "gold"}]
    queries += [{"names": '["ada"]', name: "0"} for name in ("min_balance", "metadata.tier")]
    async with served_books(tmp_path, size=1) as books:
        for query in queries:
            problem = (await books.get("accounts", **query)).json()
            assert 400 == problem["status"]
            assert [f"query.{next(iter(query))}"] == [one["path"] for one in problem["errors"]]
        _, ada, shop = await books.open()
        payment, seen = asyncio.create_task(books.node.transfer(ada, shop, 1, "EUR")), set()
        while not payment.done():
            seen.add(books.node.is_writing)
            await asyncio.sleep(0)
        assert {True, False} == seen
