"""Searches and events skip the work that their results do not need, and return the same bytes."""

from contextlib import suppress
from random import Random
from unittest.mock import Mock

import pytest
import pytest_asyncio

from bitnexus import DeclinedError
from bitnexus.node.books import account_views, read_budget, transfer_reads
from tests.node.books import mixed_history
from tests.node.books_stage import served_books

pytestmark = pytest.mark.asyncio(loop_scope="module")
RARE, TRANSFERS = "ada-rare", 300


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    """Serve a mixed history, and then a batch in which few transfers name `RARE`."""
    async with served_books(tmp_path_factory.mktemp("shortcuts"), size=1) as served:
        node, random = served.node, Random(1)
        await node.switch_format(4, timeout_s=60)
        await mixed_history.fill(node, random, 40)
        await node.open_account(RARE, currency="EUR")
        await node.transfer("eve-wallet", RARE, 9, "EUR", hold_s=10**6, id="incoming")
        await node.void("incoming", amount=1)
        with suppress(DeclinedError):
            await node.capture("incoming", amount=10)
        transfers = [
            {"from": "eve-wallet", "to": "shop-till" if number % 100 else RARE, "amount": "1"}
            | {"currency": "EUR", "memo": "x" * random.randrange(1, 200), "metadata": {"n": 1.5}}
            for number in range(TRANSFERS)
        ]
        (await served.post("transfers/batch", {"transfers": transfers})).raise_for_status()
        await node.open_account("last", currency="EUR")
        yield served


def spy(monkeypatch, owner, name):
    monkeypatch.setattr(owner, name, counted := Mock(wraps=getattr(owner, name)))
    return counted


@pytest.mark.parametrize("token", ["admin", "ada"])
@pytest.mark.parametrize("searched_bytes", [9_000, 40_000])
async def test_skipping_changes_no_row_and_no_cursor(books, monkeypatch, token, searched_bytes):
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", searched_bytes)
    skipping = await mixed_history.bodies(books, "activity", account=RARE, token=token)
    assert b'"kind":"void"' in b"".join(skipping)
    monkeypatch.setattr(transfer_reads, "_may_name", lambda *_: True)
    assert await mixed_history.bodies(books, "activity", account=RARE, token=token) == skipping


async def test_activity_of_an_account_decodes_no_transfer_of_other_accounts(books, monkeypatch):
    decoded = spy(monkeypatch, account_views, "decode_decision")
    assert 3 == len((await books.read("activity", account=RARE, limit=3))["transfers"])
    assert 3 == decoded.call_count


async def test_a_capture_that_leaves_its_hold_open_needs_no_earlier_follow_up(books, monkeypatch):
    listed = spy(monkeypatch, books.node.books._queries, "listed")
    capture = await books.node.capture("tab", amount=1, final=False)
    assert [] == capture.released
    assert 0 == listed.call_count
