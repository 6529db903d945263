"""Accounts in a real PostgreSQL: the migration at the switch, the views, and the archive."""

from datetime import date
from decimal import Decimal

import psycopg
import pytest
import pytest_asyncio

from bitnexus.storage.postgres.checkpoint import CheckpointStore, prepare
from bitnexus.storage.postgres.compare import compare
from bitnexus.storage.postgres.read import stored_block, stored_blocks
from bitnexus.storage.postgres.schema import CheckpointSchemaError, installed_version
from tests.storage.bank import ANN, BALANCES, BEN, EVE, Bank
from tests.storage.postgres.copies import as_node, fetch
from tests.support.manual import examples_in, text_of

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]

BLOCKS = Bank().trade_signed()
CLUSTER_ID = BLOCKS[0].hash
LAST = BLOCKS[-1].index


class Committed:
    async def committed_blocks(self, first, _max_bytes):
        return BLOCKS[first:]


@pytest_asyncio.fixture
async def copied(database):
    async with await CheckpointStore.connect(database, cluster_id=CLUSTER_ID) as store:
        await store.ensure_schema()
        await store.append(BLOCKS)
        yield store


async def difference(store):
    found = await compare(store, Committed(), through=LAST)
    return found.difference and str(found.difference)


async def restored(store):
    changes = []
    blocks = [one async for one in stored_blocks(store, through=LAST, on_change=changes.append)]
    return blocks, list(map(str, changes))


async def test_the_schema_changes_only_with_the_switch(database):
    assert 2 == await prepare(database, role=None)
    async with await CheckpointStore.connect(database, cluster_id=CLUSTER_ID) as store:
        for block, version in zip(BLOCKS, (2, 2, 3, 3), strict=False):
            await store.ensure_schema()
            await store.append([block])
            assert version == await installed_version(store.connection)
            assert await difference(store) is None


async def test_blocks_are_rebuilt_byte_for_byte(copied):
    assert (BLOCKS, []) == await restored(copied)
    assert BLOCKS == [await stored_block(copied, block.index) for block in BLOCKS]
    assert await difference(copied) is None


async def test_transactions_holds_only_accepted_records(copied):
    query = "SELECT block_index, position, kind FROM bitnexus.transactions WHERE block_index > 0"
    expected = [(1, 0, "deposit"), (4, 0, "deposit"), (4, 3, "shipped"), (7, 0, "deposit")]
    expected += [(8, 4, "deposit"), (8, 5, "shipped")]
    assert expected == await fetch(copied, f"{query} ORDER BY 1, 2")


async def test_the_views_show_the_current_state(copied):
    balances = await fetch(copied, "SELECT account, balance FROM bitnexus.balances")
    assert BALANCES | {"vault": 0} == dict(balances)
    query = "SELECT held::text, available::text, floor::text FROM bitnexus.accounts WHERE account"
    assert [("7.00", "51.01", "0.00")] == await fetch(copied, f"{query} = 'ada'")
    assert [("0.00", "41.99", "1.50")] == await fetch(copied, f"{query} = 'shop'")
    query = "SELECT status, amount FROM bitnexus.transfers WHERE reference IS NOT NULL"
    query += " AND original IS NULL"
    assert [
        ("posted", Decimal("39.99")),
        ("declined", 500),
        ("reversed", 5),
        ("captured", 10),
        ("voided", 10),
        ("expired", 10),
        ("held", 7),
    ] == await fetch(copied, f"{query} ORDER BY block_index, position")
    query = "SELECT reason, account, available FROM bitnexus.declines"
    assert [
        ("insufficient_funds", "ada", Decimal("60.01")),
        ("condition_failed", None, None),
        ("already_reversed", None, None),
        ("signature_required", "vault", None),
    ] == await fetch(copied, f"{query} ORDER BY block_index, position")
    query = "SELECT date FROM bitnexus.entries WHERE account = 'bank' ORDER BY version LIMIT 2"
    assert [(date(2025, 6, 15),), (date(2025, 1, 31),)] == await fetch(copied, query)


async def test_signers_and_keys_can_be_queried(copied):
    query = "SELECT operation, reason, signers FROM bitnexus.decisions WHERE signers IS NOT NULL"
    assert [
        ("transfer", None, [BEN, ANN]),
        ("transfer", "signature_required", [ANN, EVE]),
        ("record", None, [EVE]),
        ("condition", None, [ANN]),
        ("update", None, [EVE]),
    ] == await fetch(copied, f"{query} ORDER BY position")
    query = "SELECT account, keys, threshold FROM bitnexus.accounts WHERE keys IS NOT NULL"
    assert [("vault", [BEN, ANN], 2)] == await fetch(copied, query)
    await copied.connection.execute("SET enable_seqscan = off")
    query = "EXPLAIN SELECT id FROM bitnexus.transfers WHERE signers @> ARRAY['00']"
    assert "signers_idx" in str(await fetch(copied, query))


async def test_the_queries_in_the_manual_return_rows(copied):
    text = text_of("books/postgresql.md").partition("\n## Payment rules\n")[0]
    text += text_of("examples/queries.md").partition("\n## Atomic groups\n")[0]
    queries = examples_in(text, "sql")
    assert queries
    for query in queries:
        assert await fetch(copied, query), query


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        (
            "UPDATE bitnexus.entries SET balance = balance + 1e-18 WHERE account = 'whale'",
            "block 3, transaction 4, table entries: changed in column balance",
        ),
        (
            "DELETE FROM bitnexus.entries WHERE account = 'shop' AND version = 2",
            "block 4, transaction 1, table entries: missing",
        ),
        (
            "UPDATE bitnexus.entries SET block_index = 1 WHERE account = 'ada' AND version = 1",
            "block 1, transaction 1, table entries: extra",
        ),
        (
            "UPDATE bitnexus.decisions SET reason = NULL WHERE reference = 'order-18'",
            "block 4, transaction 2, table decisions: changed in column reason",
        ),
        (
            "UPDATE bitnexus.decisions SET postings = '[]' WHERE reference = 'order-17'",
            "block 4, transaction 1, table decisions: changed in column postings",
        ),
        (
            "DELETE FROM bitnexus.transactions WHERE kind = 'shipped'",
            "block 4, transaction 3: missing",
        ),
        (
            "DELETE FROM bitnexus.transactions WHERE user_id = 'notary'",
            "block 8, transaction 4: missing",
        ),
        (
            "UPDATE bitnexus.decisions SET signers = signers[:1]",
            "block 8, transaction 1, table decisions: changed in column signers",
        ),
        (
            "UPDATE bitnexus.entries SET keys = NULL",
            "block 8, transaction 0, table entries: changed in column keys",
        ),
        (
            "UPDATE bitnexus.entries SET threshold = 1 WHERE threshold = 2",
            "block 8, transaction 0, table entries: changed in column threshold",
        ),
    ],
)
async def test_a_changed_derived_row_is_reported_and_not_restored(copied, statement, expected):
    await copied.connection.execute(statement)
    assert expected == await difference(copied)
    blocks, changes = await restored(copied)
    assert (BLOCKS, expected) == (blocks, changes[0])


async def test_a_new_range_gets_partitions_of_all_tables(copied):
    await copied.connection.execute("SELECT bitnexus.make_partitions(4096)")
    query = "SELECT tablename FROM pg_tables WHERE tablename LIKE '%_4096' ORDER BY 1"
    expected = ["blocks_4096", "decisions_4096", "entries_4096", "transactions_4096"]
    assert expected == [name for (name,) in await fetch(copied, query)]


@pytest.mark.parametrize("grants_again", [False, True])
async def test_an_append_only_role_continues_after_the_owner_migrates(database, grants_again):
    async with (
        as_node(database) as dsn,
        await CheckpointStore.connect(dsn, cluster_id=CLUSTER_ID) as store,
    ):
        await store.ensure_schema()
        with pytest.raises(CheckpointSchemaError, match="checkpoint prepare --chain-format 2`"):
            await store.append(BLOCKS)
        assert await store.progress() is None
        role = store.connection.info.user if grants_again else None
        assert 3 == await prepare(database, role=role, chain_format=2)
        await store.append(BLOCKS)
        assert await difference(store) is None
        assert len(BALANCES) + 1 == len(await fetch(store, "SELECT * FROM bitnexus.balances"))
        for table in ("decisions", "entries", "entries_0"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                await store.connection.execute(f"TRUNCATE bitnexus.{table}")
