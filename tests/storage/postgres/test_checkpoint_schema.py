"""The checkpoint schema on a real PostgreSQL: migrations, partitions, indexes and grants."""

import asyncio
import re
from decimal import Decimal
from random import Random

import psycopg
import pytest
from psycopg import AsyncConnection, errors
from psycopg.types.json import Jsonb

from bitnexus.node.runtime.copies.checkpointer import Checkpointer
from bitnexus.storage.postgres import checkpoint
from bitnexus.storage.postgres.checkpoint import (
    CheckpointLockedError,
    CheckpointMismatchError,
    CheckpointStore,
    Progress,
    prepare,
)
from bitnexus.storage.postgres.compare import Comparison, Difference, DifferenceKind, compare
from bitnexus.storage.postgres.rows import BLOCK_COLUMNS
from bitnexus.storage.postgres.schema import (
    SCHEMA_OF_FORMAT,
    STEPS,
    CheckpointSchemaError,
    installed_version,
)
from tests.node.money_cases import CASES, ONE_OF_EACH_CURRENCY
from tests.storage.postgres.copies import as_node, execute, fetch
from tests.support.manual import text_of
from tests.support.waiting import until

pytestmark = pytest.mark.postgres

START_US = 1_759_276_800_000_000
"""The first of October 2025."""
NARROWEST, WIDEST = 4096, 2097152
"""The minimum and maximum blocks of a young ledger's partition, as in `make_partitions`."""
RANGES = "SELECT first_index, end_index FROM bitnexus.partitions ORDER BY 1"


# Migrations


async def install_version_1(store, chain):
    """Create the tables of schema version 1, and copy the chain into them."""
    connection, tip = store.connection, chain.blocks[-1]
    async with connection.transaction(), connection.cursor() as cursor:
        await cursor.execute(STEPS[0].read_bytes())
        await cursor.execute(
            "INSERT INTO bitnexus.checkpoint (cluster_id, index, hash) VALUES (%s, %s, %s)",
            (chain.cluster_id, tip.index, tip.hash),
        )
        await checkpoint._copy_blocks(cursor, chain.blocks)
        await checkpoint._copy_transactions(cursor, chain.blocks)


@pytest.mark.asyncio
async def test_version_1_becomes_the_newest_with_its_rows(database, chain):
    """Existing rows form the first partition, and new rows go into the next partition."""
    chain.grow(blocks=NARROWEST + 3, transactions=1)
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as store:
        await install_version_1(store, chain)
        assert 1 == await installed_version(store.connection)
        last = chain.commit_index
        expected = Comparison(last, last, last + 1, last + 1, None)
        assert expected == await compare(store, chain, through=last)

        await store.ensure_schema()
        assert SCHEMA_OF_FORMAT[1] == await installed_version(store.connection)
        assert expected == await compare(store, chain, through=last)
        chain.grow(blocks=1)
        await store.append(chain.blocks[-1:])
        assert [(0, last + 1), (last + 1, last + 1 + WIDEST)] == await fetch(store, RANGES)
        expected = Comparison(last + 1, last + 1, last + 2, last + 4, None)
        assert expected == await compare(store, chain, through=last + 1)


@pytest.mark.asyncio
async def test_a_row_planted_in_version_1_is_found_in_the_newest(database, chain):
    """An extra row does not block the migration, and is still reported afterwards."""
    chain.grow(blocks=2)
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as store:
        await install_version_1(store, chain)
        await store.connection.execute(
            "INSERT INTO bitnexus.transactions SELECT gen_random_uuid(), 9000, 0, user_id, kind,"
            " payload, raw FROM bitnexus.transactions WHERE block_index = 2 AND position = 0"
        )
        await store.ensure_schema()
        difference = (await compare(store, chain, through=2)).difference
    assert Difference(DifferenceKind.EXTRA, 9000, 0) == difference


@pytest.mark.asyncio
async def test_a_step_that_fails_changes_nothing(database, chain):
    """All pending migrations run in one transaction."""
    chain.grow(blocks=2)
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as store:
        await install_version_1(store, chain)
        await store.connection.execute("CREATE TABLE bitnexus.partitions ()")
        with pytest.raises(errors.DuplicateTable):
            await store.ensure_schema()
        assert 1 == await installed_version(store.connection)
        assert Comparison(2, 2, 3, 7, None) == await compare(store, chain, through=2)


@pytest.mark.asyncio
async def test_concurrent_migrations_are_applied_once(database, chain):
    chain.grow(blocks=2)
    async with (
        await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as first,
        await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as second,
    ):
        await install_version_1(first, chain)
        await asyncio.gather(prepare(database, role=None), prepare(database, role=None))
        assert [(1,), (SCHEMA_OF_FORMAT[1],)] == await fetch(
            first, "SELECT version FROM bitnexus.schema_version ORDER BY 1"
        )
        assert Comparison(2, 2, 3, 7, None) == await compare(second, chain, through=2)


@pytest.mark.asyncio
async def test_migration_is_refused_while_a_writer_has_the_lock(database, chain):
    async with (
        await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as writer,
        await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as second,
    ):
        async with writer.connection.transaction():
            assert await writer.try_lock()
            with pytest.raises(CheckpointLockedError):
                await second.ensure_schema()
        assert await installed_version(writer.connection) is None


# Partitions


@pytest.mark.asyncio
async def test_rows_find_a_partition_made_in_their_own_transaction(store, chain):
    """A failed append also rolls back its new partition, and succeeds when repeated."""
    chain.grow(blocks=NARROWEST + 1, transactions=1)
    await store.append(chain.blocks[:NARROWEST])
    await store.connection.execute(
        "ALTER TABLE bitnexus.transactions ADD CONSTRAINT planted CHECK (block_index < 4097)"
    )
    with pytest.raises(CheckpointMismatchError, match="planted"):
        await store.append(chain.blocks[NARROWEST:])
    assert [(0, NARROWEST)] == await fetch(store, RANGES)
    await store.connection.execute("ALTER TABLE bitnexus.transactions DROP CONSTRAINT planted")
    await store.append(chain.blocks[NARROWEST:])
    assert [(0, NARROWEST), (NARROWEST, NARROWEST + WIDEST)] == await fetch(store, RANGES)
    assert [(NARROWEST,), (2,)] == await fetch(
        store, "SELECT count(*) FROM bitnexus.blocks GROUP BY tableoid ORDER BY 1 DESC"
    )


@pytest.mark.asyncio
async def test_a_partition_is_as_wide_as_the_blocks_before_suggest(store):
    """A partition is sized for about ten million rows, within the bounds on its blocks."""
    zeros = "decode(repeat('00', 32), 'hex')"
    values = {"index": "n", "nonce": "0", "timestamp_us": "n", "transaction_count": "500"}
    numbers = {"version": "1", "term": "1"}
    row = ", ".join((values | numbers).get(column, zeros) for column in BLOCK_COLUMNS)
    await store.connection.execute(
        f"INSERT INTO bitnexus.blocks ({', '.join(BLOCK_COLUMNS)})"  # noqa: S608 - our own names
        f" SELECT {row} FROM generate_series(0, {NARROWEST - 1}) AS n"
    )
    await fetch(store, f"SELECT bitnexus.make_partitions({NARROWEST})")
    assert [(0, NARROWEST), (NARROWEST, NARROWEST + 20_000)] == await fetch(store, RANGES)


@pytest.mark.asyncio
async def test_reader_does_not_block_a_new_partition(store, database, chain):
    """A long query or `verify` may have every table open while a partition is created."""
    await store.append(chain.blocks)
    async with await AsyncConnection.connect(database) as reader:
        await reader.execute("SELECT * FROM bitnexus.blocks, bitnexus.transactions")
        await store.connection.execute("SET lock_timeout = '50ms'")
        await fetch(store, f"SELECT bitnexus.make_partitions({NARROWEST})")
    assert 2 == len(await fetch(store, RANGES))


@pytest.mark.asyncio
async def test_no_partition_is_made_far_beyond_the_last(store):
    """Otherwise a single call could fill the database with empty tables."""
    with pytest.raises(errors.RaiseException, match="too far beyond"):
        await fetch(store, f"SELECT bitnexus.make_partitions({NARROWEST + WIDEST})")


@pytest.mark.asyncio
async def test_the_partitions_of_a_quiet_ledger_widen_to_ten_million_blocks(store):
    two_years = "generate_series(0, 2 * 365 * 86400, 1000000)"
    await fetch(store, f"SELECT bitnexus.make_partitions({two_years})")
    widths = [end - first for first, end in await fetch(store, RANGES)]
    assert (15, WIDEST, 10_000_000) == (len(widths), widths[1], max(widths))


# Queries


def documented_queries():
    """Return the queries for plain records in docs/examples/records.sql."""
    text = text_of("examples/records.sql")
    return re.findall(r"(?ms)^SELECT .*?;$", text)


async def fill(store):
    """Insert one block per hour, with one transaction each, into two of three partitions.

    One transaction in 50 is Alice's. The second partition begins in the second half of March 2026.
    """
    zeros = "decode(repeat('00', 32), 'hex')"
    values = {"index": "n", "timestamp_us": f"{START_US} + n * 3600000000::bigint", "nonce": "0"}
    values |= dict.fromkeys(("version", "term", "transaction_count"), "1")
    row = ", ".join(values.get(column, zeros) for column in BLOCK_COLUMNS)
    script = f"""
        SELECT bitnexus.make_partitions({NARROWEST});
        SELECT bitnexus.make_partitions({NARROWEST + WIDEST});
        INSERT INTO bitnexus.blocks ({", ".join(BLOCK_COLUMNS)})
            SELECT {row} FROM generate_series(0, {2 * NARROWEST}) AS n;
        INSERT INTO bitnexus.transactions
            SELECT gen_random_uuid(), n, 0, CASE n % 50 WHEN 0 THEN 'alice' ELSE 'user' || n END,
                CASE n % 10 WHEN 0 THEN 'login' ELSE 'logout' END, '{{"amount": 1}}', {zeros}
            FROM generate_series(0, {2 * NARROWEST}) AS n;
        ANALYZE;
    """  # noqa: S608 - our own names and numbers
    await store.connection.execute(script.encode())


def scans(plan):
    """Yield each table that a plan read, with the index that it used."""
    if plan["Actual Loops"] == 0:
        return
    if "Relation Name" in plan:
        yield plan["Relation Name"], plan.get("Index Name")
    elif "Index Name" in plan:
        yield "", plan["Index Name"]
    for below in plan.get("Plans", ()):
        yield from scans(below)


async def read_by(store, query):
    """Run a query, and return the parent indexes and the tables that it used."""
    parents = dict(
        await fetch(
            store,
            "SELECT c.relname::text, p.relname::text FROM pg_inherits"
            " JOIN pg_class AS c ON c.oid = inhrelid JOIN pg_class AS p ON p.oid = inhparent",
        )
    )
    cursor = await store.connection.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {query}".encode())
    [(plan,)] = await cursor.fetchall()
    read = set(scans(plan[0]["Plan"]))
    return {parents[name] for _, name in read if name}, {table for table, _ in read if table}


@pytest.mark.asyncio
async def test_documented_queries_use_indexes_and_prune_partitions(store):
    """A history page skips older partitions, and a time range reads only its own partition."""
    await fill(store)
    found = [await read_by(store, query) for query in documented_queries()]
    every = {"transactions_0", "transactions_4096", f"transactions_{NARROWEST + WIDEST}"}
    assert [
        ({"transactions_user_history"}, every - {"transactions_0"}),
        ({"transactions_id"}, every),
        ({"transactions_user_history", "blocks_pkey"}, {"transactions_0", "blocks_0"}),
        ({"transactions_kind_history"}, {"transactions_0"}),
        ({"blocks_pkey"}, {"blocks_0"}),
        ({"transactions_user_history"}, every),
    ] == found


@pytest.mark.asyncio
async def test_documented_totals_query_reads_the_same_amounts_as_the_node(store):
    cases = dict(enumerate(CASES + ONE_OF_EACH_CURRENCY))
    await fetch(store, f"SELECT bitnexus.make_partitions({NARROWEST})")
    await store.connection.cursor().executemany(
        "INSERT INTO bitnexus.transactions VALUES (gen_random_uuid(), 0, %s, 'alice', %s, %s, %s)",
        [(case, str(case), Jsonb(payload), bytes(32)) for case, (payload, _) in cases.items()],
    )
    rows = await fetch(store, documented_queries()[-1])
    assert {
        case: (None, 0, 1) if amount is None else (Decimal(amount), 1, 0)
        for case, (_, amount) in cases.items()
    } == {int(kind): tuple(figures) for kind, _currency, *figures in rows}


@pytest.mark.asyncio
async def test_a_block_is_found_by_its_time(store):
    """The result is the first block at or after that time, or the maximum if there is none."""
    await fill(store)
    query = """
        SELECT bitnexus.block_at(to_timestamp(0)), bitnexus.block_at(sealed_at),
            bitnexus.block_at(sealed_at + interval '1 microsecond'),
            bitnexus.block_at(sealed_at + interval '1 year')
        FROM bitnexus.blocks WHERE index = 5000
    """
    assert [(0, 5000, 5001, (1 << 63) - 1)] == await fetch(store, query)
    [(body,)] = await fetch(store, "SELECT prosrc FROM pg_proc WHERE proname = 'block_at'")
    indexes, _ = await read_by(store, body.replace("moment", "'2026-01-01 00:00+00'"))
    assert {"blocks_sealed_at"} == indexes


# Grants


async def copy_all(dsn, chain):
    """Run a checkpointer until it has copied every block or raises an alarm."""
    checkpointer = Checkpointer(dsn, chain, cluster_id=chain.cluster_id, random=Random(1))
    task = asyncio.create_task(checkpointer.run())
    await until(lambda: checkpointer.lag <= 0 or checkpointer.alarm is not None)
    task.cancel()
    await asyncio.wait([task])
    return checkpointer


@pytest.mark.asyncio
async def test_a_role_that_may_only_add_rows_is_enough(database, chain):
    """The role can copy across a partition boundary, and read everything for a comparison."""
    chain.grow(blocks=NARROWEST + 1, transactions=1)
    last = chain.commit_index
    async with as_node(database) as dsn:
        checkpointer = await copy_all(dsn, chain)
        assert (None, last) == (checkpointer.alarm, checkpointer.checkpointed_index)
        async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
            expected = Comparison(last, last, last + 1, last + 1, None)
            assert expected == await compare(store, chain, through=last)
            with pytest.raises(errors.InsufficientPrivilege):
                await fetch(store, RANGES)


@pytest.mark.asyncio
async def test_append_only_role_cannot_change_or_delete(database, chain):
    """The role cannot modify tables or partitions, or create, alter or drop a table."""
    chain.grow(blocks=2)
    tables = ("blocks", "blocks_0", "transactions", "transactions_0", "partitions")
    forbidden = [
        f"{verb} bitnexus.{table}"
        for verb in ("DELETE FROM", "TRUNCATE")
        for table in (*tables, "checkpoint")
    ]
    forbidden += [f"DROP TABLE bitnexus.{table}" for table in (*tables, "schema_version")]
    forbidden += [
        "UPDATE bitnexus.blocks SET term = 2",
        "UPDATE bitnexus.transactions SET kind = 'gift'",
        "UPDATE bitnexus.transactions_0 SET kind = 'gift'",
        "UPDATE bitnexus.checkpoint SET cluster_id = hash",
        "UPDATE bitnexus.partitions SET made_at = now()",
        "INSERT INTO bitnexus.schema_version VALUES (3)",
        "INSERT INTO bitnexus.transactions_0 SELECT * FROM bitnexus.transactions",
        "CREATE TABLE bitnexus.mine ()",
        "ALTER TABLE bitnexus.blocks ADD COLUMN more text",
        "ALTER TABLE bitnexus.transactions DETACH PARTITION bitnexus.transactions_0",
        "CREATE TRIGGER t BEFORE INSERT ON bitnexus.blocks EXECUTE FUNCTION pg_notify()",
        "SELECT bitnexus.add_partition(4096, 4097)",
        "DROP FUNCTION bitnexus.block_at",
        "ALTER FUNCTION bitnexus.make_partitions SECURITY INVOKER",
    ]
    allowed = []
    async with as_node(database) as dsn:
        await copy_all(dsn, chain)
        async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
            for statement in forbidden:
                try:
                    await store.connection.execute(statement.encode())
                except errors.InsufficientPrivilege:
                    continue
                allowed.append(statement)
            assert [] == allowed
            assert Progress(2, chain.blocks[2].hash) == await store.progress()
            assert Comparison(2, 2, 3, 7, None) == await compare(store, chain, through=2)


@pytest.mark.asyncio
async def test_append_only_role_gets_an_alarm_if_the_tables_are_missing(database, chain):
    """The alarm names the command that creates or migrates the tables."""
    async with as_node(database) as dsn:
        with psycopg.connect(database, autocommit=True) as owner:
            owner.execute("DROP SCHEMA bitnexus CASCADE")
        alarm = (await copy_all(dsn, chain)).alarm.text
        assert alarm.startswith("the tables are absent, and this role may not create version 2")
        assert "`bitnexus checkpoint prepare`" in alarm


@pytest.mark.asyncio
async def test_grants_are_refused_for_the_owner_and_for_a_missing_role(database):
    """Grants cannot restrict the owner, and an administrator must create a missing role."""
    with pytest.raises(CheckpointSchemaError, match="there is no role 'nobody'"):
        await prepare(database, role="nobody")
    with pytest.raises(CheckpointSchemaError, match="'postgres' owns the tables"):
        await prepare(database, role="postgres")


@pytest.mark.asyncio
@pytest.mark.parametrize("table", ["blocks", "transactions", "decisions", "entries"])
async def test_prepare_refuses_a_role_that_is_subject_to_row_level_security(database, table):
    async with as_node(database):
        await prepare(database, role=None, chain_format=4)
        execute(database, f"ALTER TABLE bitnexus.{table} ENABLE ROW LEVEL SECURITY")
        with pytest.raises(CheckpointSchemaError, match=f"bitnexus.{table}.* BYPASSRLS") as raised:
            await prepare(database, role="a node's")
        execute(database, str(raised.value).rpartition("run: ")[2])
        await prepare(database, role="a node's")


@pytest.mark.asyncio
async def test_row_level_security_after_prepare_raises_an_alarm_with_the_remedy(database, chain):
    async with as_node(database) as dsn:
        execute(database, "ALTER TABLE bitnexus.blocks ENABLE ROW LEVEL SECURITY")
        alarm = (await copy_all(dsn, chain)).alarm.text
        assert alarm.endswith('run: ALTER ROLE "a node\'s" BYPASSRLS;')
        execute(database, alarm.rpartition("run: ")[2])
        assert None is (await copy_all(dsn, chain)).alarm
