"""The date index stores the same rows with and without the C library, in bounded batches."""

import asyncio
from contextlib import suppress
from functools import partial
from random import Random

import pytest

from bitnexus import DeclinedError
from bitnexus.node.testing.node import MemoryNode
from bitnexus.storage.dates import changes, records
from bitnexus.storage.dates import index as date_index
from tests.storage.dates.stage import build, opened, stored

NAMES = ["ada", "bob", "zoë", "long-" * 20]
EDGES = [2**bits + step for bits in (5, 7, 8, 15, 16, 31, 32, 56) for step in (-1, 0, 1)]


async def pay(node, chance, amount):
    """Record a transfer or a hold of two or three accounts, and its follow-ups."""
    payer, payee, third = chance.sample(NAMES, 3)
    share = chance.choice([0, 0, 1, -1])
    postings = [(payer, -amount, "JPY"), (payee, amount - share, "JPY"), (third, share, "JPY")]
    first = await node.transfer(
        postings=[one for one in postings if one[1]],
        hold_s=chance.choice([None, 86_400]),
        date=chance.choice([None, None, None, "2020-02-02"]),
        timeout_s=60,
    )
    await node.record_transaction(user_id="ada", kind="note", payload=0, timeout_s=60)
    for write in chance.choices([node.capture, node.void, node.reverse], k=chance.randrange(3)):
        with suppress(DeclinedError):
            await write(first.id, amount=chance.choice([None, 3]), timeout_s=60)


def blocks_of(work):
    async def record():
        node = MemoryNode()
        for name, ceiling in zip(NAMES, [None, 10**22] * 2, strict=True):
            await node.open_account(name, currency="JPY", decimals=0, floor=None, ceiling=ceiling)
        await work(node)
        return [await node.block(n) for n in range(node.applied_index + 1)]

    return asyncio.run(record())


@pytest.mark.skipif(changes.LIBRARY is None, reason="the C library is not built")
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("inline_rows", [8, 1000])
def test_the_library_and_python_store_the_same_bytes(seed, inline_rows, tmp_path, monkeypatch):
    async def work(node):
        chance = Random(seed)
        node.submit = partial(node.submit, author="ann" * seed)
        for amount in (*EDGES, 10**18, 2**63, 2**64):
            await asyncio.gather(*(pay(node, chance, amount) for _ in range(5)))

    blocks, results = blocks_of(work), []
    monkeypatch.setattr(records, "token_bytes", bytes)
    monkeypatch.setattr(date_index, "INLINE_ROWS", inline_rows)
    monkeypatch.setattr(date_index, "BATCH_ENTRIES", 200)
    for least in (10**9, 1):
        monkeypatch.setattr(changes, "MIN_COMPILED", least)
        with opened(tmp_path / str(least)) as dates:
            build(dates, blocks)
            results.append(stored(dates))
    assert results[0] == results[1]
    kinds = {type(one) for block in blocks for one in changes.changes_in(block.transactions, 0, 1)}
    assert {changes.PostedEntry, changes.HoldChange, int} == kinds


@pytest.mark.parametrize(
    ("payee", "hold_s", "is_full"), [("bob", None, False), ("bob", 600, True), ("none", None, True)]
)
def test_holds_and_declines_fill_a_batch_sooner(payee, hold_s, is_full, tmp_path, monkeypatch):
    async def work(node):
        for _ in range(10):
            with suppress(DeclinedError):
                await node.transfer("ada", payee, 1, "JPY", hold_s=hold_s, timeout_s=60)

    monkeypatch.setattr(date_index, "BATCH_ENTRIES", 100)
    with opened(tmp_path / "dates") as dates:
        for block in blocks_of(work)[1:]:
            dates.add(block)
        assert is_full == dates.is_batch_full


def test_an_account_still_counts_for_the_batch_after_a_read(tmp_path, monkeypatch):
    monkeypatch.setattr(date_index, "BATCH_ACCOUNTS", len(NAMES))
    with opened(tmp_path / "dates") as dates:
        for block in blocks_of(lambda node: node.read_barrier(timeout_s=60))[1:]:
            dates.add(block)
        dates.account("ada", 1)
        assert dates.is_batch_full
