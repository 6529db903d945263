"""Runs the examples of docs/examples/customer-screens.md, with FastAPI and Django."""

import asyncio
import json
import re
import subprocess
import sys
from contextlib import suppress
from decimal import Decimal
from random import Random

import psycopg
import pytest

from bitnexus import DeclinedError
from bitnexus.testing import AsyncMemoryLedger
from tests.node.payment_books import blocks_of
from tests.storage.postgres.copies import as_reader, copy_blocks, execute
from tests.support.manual import examples

EXAMPLES = examples("examples/customer-screens.md", "python")
WALLET, BONUS = "customers:ada:wallet", "customers:ada:bonus"
BEFORE = """
from bitnexus.testing import MemoryLedger
ledger, current_customer = MemoryLedger(), lambda: "ada"
"""
AFTER = """
import asyncio, types, httpx, django.conf, django.http
http = httpx.AsyncClient(transport=httpx.ASGITransport(app))
print(asyncio.run(http.get("http://app.invalid/activity")).text)
django.conf.settings.configure()
request = django.http.HttpRequest()
request.user = types.SimpleNamespace(username="ada")
print(activity_view(request).content.decode())
for cursor, status in [("", 200), ("null", 400)]:
    request.GET["after"] = cursor
    response = asyncio.run(http.get(f"http://app.invalid/activity?after={cursor}"))
    assert status == response.status_code == activity_view(request).status_code
"""


def test_the_examples_print_their_comments_and_serve_only_the_customers_postings():
    program = "".join(EXAMPLES)
    command = [sys.executable, "-c", BEFORE + program + AFTER]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
    assert 0 == done.returncode, done.stderr
    *printed, fastapi, django = done.stdout.splitlines()
    assert re.findall(r"print\(.*  # (.*)", program) == printed
    assert fastapi == django
    amounts = [one["amount"] for item in json.loads(django)["items"] for one in item["postings"]]
    assert ["-12.50", "5.00", "50.00"] == amounts


@pytest.fixture
def feed(memory_ledger):
    """Return a function that reads all pages of Ada's feed, as memos, flags and amounts."""
    page = {"ledger": memory_ledger}
    (function,) = (one for one in EXAMPLES if "def activity_json" in one)
    exec(EXAMPLES[0] + function, page)  # noqa: S102 - our own page

    def read(after=None):
        body = json.loads(page["activity_json"]("ada", after)[0])
        return [
            (one["memo"], one["pending"], sum(Decimal(p["amount"]) for p in one["postings"]))
            for one in body["items"]
        ] + (read(body["next"]) if body["next"] else [])

    return read


def test_the_feed_shows_a_paid_hold_once_and_omits_a_voided_hold(memory_ledger, feed):
    before = feed()
    for name in ("paid", "failed", "pending"):
        memory_ledger.transfer(WALLET, "bank", "10", "EUR", hold_s=600, memo=name, id=name)
    memory_ledger.capture("paid")
    memory_ledger.void("failed")
    assert [("paid", False, -10), ("pending", True, -10), *before] == feed()


@pytest.mark.parametrize("seed", range(3))
def test_the_feed_adds_up_to_the_balance_and_to_the_available_amount(memory_ledger, feed, seed):
    ledger, random, ids = memory_ledger, Random(seed), ["usage-1"]
    routes = [("bank", WALLET), (WALLET, "bank"), (WALLET, BONUS), ([BONUS, WALLET], "revenue")]
    steps = [
        lambda _, __: ledger.transfer(*random.choice(routes), "9", "EUR"),
        *[lambda _, __: ledger.transfer(*random.choice(routes), "5", "EUR", hold_s=600)] * 2,
        lambda original, part: ledger.capture(original, amount=part, final=random.random() < 0.5),
        lambda original, part: ledger.void(original, amount=part),
        lambda original, part: ledger.reverse(original, amount=part),
        lambda original, _: ledger.increase(original, amount="3"),
    ]
    for _ in range(80):
        with suppress(DeclinedError):
            ids.append(random.choice(steps)(random.choice(ids[-3:]), random.choice([None, "2"])).id)
        ledger.advance(seconds=50)
        items, accounts = feed(), list(ledger.accounts("customers:ada:"))
        assert sum(one.available for one in accounts) == sum(amount for *_, amount in items)
        posted = sum(amount for _, is_pending, amount in items if not is_pending)
        assert sum(one.balance for one in accounts) == posted


@pytest.mark.postgres
@pytest.mark.asyncio
async def test_the_page_from_the_copy_waits_for_the_customers_payment(database):
    async with AsyncMemoryLedger() as ledger:
        for name in ("bank", WALLET):
            await ledger.open_account(name, currency="EUR", floor=None)
        for number in range(25):
            payment = await ledger.transfer("bank", WALLET, "1", "EUR", memo=f"Top-up {number}")
        blocks = await blocks_of(ledger)
    await copy_blocks(database, blocks[: payment.index])
    example = {}
    source = EXAMPLES[-1].replace("'2 s'", "'300 s'")  # for a busy machine
    exec(source, example)  # noqa: S102 - our own page
    wallet_page = example["wallet_page"]
    sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    with (
        as_reader(database, "ALL TABLES IN SCHEMA bitnexus") as dsn,
        psycopg.connect(dsn, autocommit=True) as reader,
    ):
        assert "Top-up 23" == wallet_page(reader, "ada", None)[0][0].memo
        page = asyncio.create_task(asyncio.to_thread(wallet_page, reader, "ada", payment.index))
        while not await asyncio.to_thread(execute, database, sleeping):
            assert not page.done()
        await copy_blocks(database, blocks, payment.index)
        rows, cursor = await page
        assert "Top-up 24" == rows[0].memo
        rows, cursor = wallet_page(reader, "ada", payment.index, cursor)
        assert [5, 4, 3, 2, 1, 0] == [row.balance for row in rows]
        assert cursor is None
