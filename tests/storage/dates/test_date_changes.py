"""The date index adds blocks in bounded batches."""

import asyncio
from contextlib import suppress

import pytest

from bitnexus import DeclinedError
from bitnexus.node.testing.node import MemoryNode
from bitnexus.storage.dates import index as date_index
from tests.storage.dates.stage import opened

NAMES = ["ada", "bob", "zoë", "long-" * 20]


def blocks_of(work):
    async def record():
        node = MemoryNode()
        for name, ceiling in zip(NAMES, [None, 10**22] * 2, strict=True):
            await node.open_account(name, currency="JPY", decimals=0, floor=None, ceiling=ceiling)
        await work(node)
        return [await node.block(n) for n in range(node.applied_index + 1)]

    return asyncio.run(record())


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
