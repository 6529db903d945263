"""A filtered stream that skips old blocks sends the same events as one that encodes every block."""

import asyncio
from contextlib import aclosing, suppress

import pytest

from bitnexus import DeclinedError
from bitnexus.node.api.streams import events
from tests.node.payment_books import node_of, payment_ledger

pytestmark = pytest.mark.asyncio
NAMES = ("ada:", "ada:voucher", "ada:wallet", "bank", "fees", "shop", "sh", "zoë", "unknown", "")


async def stream(client, last, prefix):
    found = []
    async with aclosing(client.filtered_events(0, user_prefix=prefix)) as blocks:
        while not found or found[-1].index < last:
            found.append(await anext(blocks))
    return [one for one in found if one.transactions or one.transfers or one.accounts or one.locks]


@pytest.mark.parametrize("page_bytes", [2_000, 1 << 20])
async def test_skipping_changes_no_event(monkeypatch, page_bytes):
    monkeypatch.setattr(events, "_PAGE_BYTES", page_bytes)
    async with await payment_ledger() as ledger:
        await ledger.record_transaction(user_id="zoë", kind="note", payload=None)
        await ledger.transfer("bank", "shop", "1", "EUR", hold_s=60, id="voided")
        await ledger.void("voided")
        for original in ("voided", "no-such-hold"):
            with suppress(DeclinedError):
                await ledger.capture(original)
        await ledger.lock_period("2021-01-31")  # every stream ends with this block
        last = node_of(ledger).applied_index
        for name in NAMES:
            for client, prefix in (
                (ledger, name),
                (ledger.client(may=["read"], users=[f"{name or 'a'}*"]), ""),
            ):
                monkeypatch.setattr(events, "SHARED_BLOCKS", last + 1)
                expected = await stream(client, last, prefix)
                monkeypatch.setattr(events, "SHARED_BLOCKS", 3)
                assert expected == await stream(client, last, prefix), (name, prefix)


async def test_blocks_of_other_accounts_are_not_encoded(monkeypatch):
    encoded, encode = [], events.encode_decisions

    def record(block, *arguments):
        encoded.append(block.index)
        return encode(block, *arguments)

    monkeypatch.setattr(events, "encode_decisions", record)
    monkeypatch.setattr(events, "SHARED_BLOCKS", 0)
    async with await payment_ledger() as ledger:
        other = await ledger.transfer("bank", "shop", "1", "EUR")
        own = await ledger.transfer("bank", "fees", "1", "EUR")
        await stream(ledger, own.index, "fees")
    assert (False, True) == (other.index in encoded, own.index in encoded)


async def test_the_end_of_a_backlog_is_reported_without_a_keep_alive(monkeypatch):
    monkeypatch.setattr(events.EventFeed, "needs_keep_alive", lambda *_: False)
    monkeypatch.setattr(events, "SHARED_BLOCKS", 3)
    async with await payment_ledger() as ledger, asyncio.timeout(30):
        other = await ledger.transfer("bank", "shop", "1", "EUR")
        assert await stream(ledger, other.index, "fees")
