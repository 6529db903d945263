"""The SQL views equal their twins in `account_views.py`, in every field that is not listed here.

A new field therefore fails until the view has its column, or until it is listed as omitted.
`test_entries_page.py` does the same for entries.
"""

import asyncio
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from uuid import UUID

import msgspec
import psycopg
import pytest
from psycopg.rows import dict_row

from bitnexus import DeclinedError, FileSigner
from tests.node.payment_books import blocks_of, payment_ledger
from tests.storage.postgres.copies import compare_and_restore, copy_blocks, execute
from tests.support.manual import examples

pytestmark = pytest.mark.postgres

QUERIES = {
    "accounts": "SELECT * FROM bitnexus.accounts ORDER BY account",
    "transfers": """
        SELECT *, block_index AS index, deadline AS expires_at,
            CASE WHEN operation = 'transfer' AND deadline IS NOT NULL THEN 'hold'
                ELSE operation END AS kind,
            CASE WHEN group_size IS NOT NULL
                THEN jsonb_build_object('position', group_position, 'size', group_size) END AS group
        FROM bitnexus.transfers ORDER BY block_index, position
    """,
    "period_locks": """
        SELECT *, block_index AS index FROM bitnexus.period_locks ORDER BY block_index, position
    """,
}
"""Each query gives the view's columns the names of the fields."""
OMITTED = {
    "accounts": {"read_index", "author"},
    "transfers": {
        *("block_hash", "timestamp", "author"),
        *("account", "available", "released", "original_after"),
    },
    "period_locks": {"block_hash", "timestamp", "author", "group"},
}


async def force_payments(ledger):
    """Capture a hold in each state with force, and force each other kind of operation."""
    await ledger.transfer("ada:wallet", "fees", "9000", "EUR", force=True, id="offline")
    await ledger.reverse("offline", amount="1", force=True)
    for name in ("voided", "expired", "partial"):
        await ledger.transfer("ada:wallet", "shop", "5", "EUR", hold_s=5, force=True, id=name)
    await ledger.void("voided")
    await ledger.increase("partial", amount="2", hold_s=900, force=True)
    await ledger.advance(seconds=6)
    for hold in ("voided", "expired", "partial", "stay", "offline"):
        with suppress(DeclinedError):
            await ledger.capture(hold, amount="6", final=False, force=True)
    await ledger.capture("open", amount="99", force=True, id="tip")
    await ledger.reverse("tip", force=True)


@pytest.fixture(scope="module")
def books(tmp_path_factory):
    """Return the blocks of a ledger, and the node's results for each view."""
    signer = FileSigner.create(tmp_path_factory.mktemp("keys") / "bank.pem")

    async def read():
        async with await payment_ledger() as ledger:
            await ledger.update_account("bank", keys=[signer.public_key])
            payment = await ledger.prepare(ledger.transfer, "bank", "fees", "1", "EUR")
            await ledger.submit_prepared(payment.sign(signer))
            await force_payments(ledger)
            blocks = await blocks_of(ledger)
            shown = [await ledger.block(block.index) for block in blocks]
            ids = [transfer.id for block in shown for transfer in block.transfers]
            locks = [lock async for lock in ledger.period_locks()]
            return blocks, {
                "accounts": [account async for account in ledger.accounts()],
                "transfers": [await ledger.get_transfer(transfer_id) for transfer_id in ids],
                "period_locks": sorted(locks, key=lambda lock: lock.index),
            }

    return asyncio.run(read())


def comparable(field, value):
    """Convert a field of a result, or the column with that name, to their common form."""
    if field in {"keys", "signers", "threshold"}:
        return value or None
    if field == "forced":
        return bool(value)
    if value is None or value is msgspec.UNSET:
        return None
    if field in {"postings", "remaining"}:
        lines = msgspec.to_builtins(value)
        return [(line["account"], Decimal(line["amount"]), line["currency"]) for line in lines]
    if field == "expires_at" and isinstance(value, str):
        return datetime.fromisoformat(value)
    if type(value) in {UUID, date} or isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value)
    return value


@pytest.mark.parametrize("view", QUERIES)
def test_view_has_every_field_of_the_node(database, books, view):
    blocks, results = books
    asyncio.run(copy_blocks(database, blocks))
    with psycopg.connect(database, row_factory=dict_row) as connection:
        rows = connection.execute(QUERIES[view]).fetchall()
    fields = set(results[view][0].__struct_fields__) - OMITTED[view]
    assert set() == fields - rows[0].keys(), f"bitnexus.{view} lacks these fields"
    for result, row in zip(results[view], rows, strict=True):
        expected = {field: comparable(field, getattr(result, field)) for field in fields}
        assert expected == {field: comparable(field, row[field]) for field in fields}


def test_the_manual_finds_each_override_and_a_hidden_override_is_reported(database, books):
    blocks, results = books
    asyncio.run(copy_blocks(database, blocks))
    (query,) = examples("books/postgresql.md", "sql", "Forced operations")
    forced = {found.id for found in results["transfers"] if found.forced and not found.reason}
    assert forced
    assert forced == {str(row[0]) for row in execute(database, query)}
    execute(database, "UPDATE bitnexus.decisions SET forced = false")
    difference, _ = asyncio.run(compare_and_restore(database, blocks))
    assert "forced" == difference.column
