"""Checkpoints in a real PostgreSQL: exactly once, in order, and never overwritten."""

import asyncio
import re
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import msgspec
import psycopg
import pytest
from psycopg.sql import SQL, Identifier

from bitnexus.consensus.block import assemble_block, decode_transaction
from bitnexus.storage.postgres.checkpoint import (
    CheckpointClusterError,
    CheckpointLockedError,
    CheckpointMismatchError,
    CheckpointMovedError,
    CheckpointStore,
    Progress,
)
from bitnexus.storage.postgres.frozen_writer import FROZEN_S
from bitnexus.storage.postgres.rows import UnstorableBlockError, payload_json, transaction_slices
from bitnexus.storage.postgres.schema import (
    LOCK_KEY,
    SCHEMA_VERSION,
    CheckpointSchemaError,
    MissingPrivilegeError,
)
from tests.postgres_fixture import Chain
from tests.storage.postgres.copies import fetch

pytestmark = pytest.mark.postgres


async def counts(store):
    """Return how many blocks and transactions are stored."""
    query = (
        "SELECT (SELECT count(*) FROM bitnexus.blocks),"
        " (SELECT count(*) FROM bitnexus.transactions)"
    )
    [(blocks, transactions)] = await fetch(store, query)
    return blocks, transactions


@pytest.mark.asyncio
async def test_every_table_and_column_has_a_comment(store):
    """This includes partitions that are created later."""
    await fetch(store, "SELECT bitnexus.make_partitions(4096)")
    query = """
        SELECT c.relname, a.attname, obj_description(c.oid), col_description(c.oid, a.attnum)
        FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0
        WHERE c.relnamespace = 'bitnexus'::regnamespace AND c.relkind IN ('r', 'p')
    """
    columns = await fetch(store, query)
    ranged = {
        f"{name}{part}" for name in ("blocks", "transactions") for part in ("", "_0", "_4096")
    }
    assert {"schema_version", "checkpoint", "partitions", *ranged} == {row[0] for row in columns}
    assert [] == [row[:2] for row in columns if not (row[2] and row[3])]


@pytest.mark.asyncio
async def test_a_slow_link_delivers_each_message_before_a_takeover(store, chain, monkeypatch):
    """Another node ends the session if the server has received no whole message for a while."""
    sizes = []
    write = psycopg.AsyncCopy.write

    async def measured_write(copy, buffer):
        sizes.append(len(buffer))
        await write(copy, buffer)

    monkeypatch.setattr(psycopg.AsyncCopy, "write", measured_write)
    chain.add([chain.transaction("x" * 50_000) for _ in range(5)])
    await store.append(chain.blocks)
    assert sum(sizes) > 250_000
    assert max(sizes) / 6_000 < FROZEN_S


@pytest.mark.asyncio
async def test_there_is_no_progress_before_the_first_block(store):
    await store.ensure_schema()
    assert await store.progress() is None


@pytest.mark.asyncio
async def test_there_is_no_progress_without_tables(database, chain):
    """A standby may poll before any writer has created the tables."""
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as store:
        assert await store.progress() is None


@pytest.mark.asyncio
async def test_append_stores_every_field_and_moves_the_progress(store, chain):
    block = chain.add([chain.transaction({"amount": 5}, user_id="Zoë")])
    await store.append(chain.blocks)

    assert Progress(1, block.hash) == await store.progress()
    header = block.header
    sealed_at = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=header.timestamp_us)
    expected = (*msgspec.structs.astuple(header), block.hash, block.signature, sealed_at)
    query = """
        SELECT version, cluster_id, index, term, previous_hash, transactions_root,
        transaction_count, history_root, timestamp_us, sealer, nonce, hash, signature, sealed_at
        FROM bitnexus.blocks WHERE index = 1
    """
    assert [expected] == await fetch(store, query)
    raw = block.transactions[0]
    transaction_id = decode_transaction(raw).id
    query = """
        SELECT uuid_send(id), block_index, position, user_id, kind, payload, raw
        FROM bitnexus.transactions WHERE block_index = 1
    """
    assert [(transaction_id, 1, 0, "Zoë", "deposit", {"amount": 5}, raw)] == await fetch(
        store, query
    )


@pytest.mark.asyncio
async def test_appending_the_same_blocks_again_changes_nothing(store, chain):
    """A writer may repeat an append because it did not see its commit succeed."""
    chain.grow(blocks=3)
    await store.append(chain.blocks)
    with pytest.raises(CheckpointMovedError):
        await store.append(chain.blocks[1:])
    assert (4, 10) == await counts(store)


@pytest.mark.asyncio
async def test_a_gap_is_refused(store, chain):
    chain.grow(blocks=3)
    await store.append(chain.blocks[:2])
    with pytest.raises(CheckpointMovedError):
        await store.append(chain.blocks[3:])
    assert (2, 4) == await counts(store)


@pytest.mark.asyncio
async def test_another_chain_is_refused(store, chain):
    """A block that does not link to the last stored block is a mismatch, and changes nothing."""
    other = Chain(seed=8)
    chain.grow(blocks=1)
    other.grow(blocks=2)
    await store.append(chain.blocks)
    with pytest.raises(CheckpointMismatchError, match="differs from the chain at block 1"):
        await store.append(other.blocks[2:])
    assert (2, 4) == await counts(store)
    assert Progress(1, chain.blocks[1].hash) == await store.progress()


@pytest.mark.asyncio
async def test_rows_beyond_the_progress_are_never_overwritten(store, chain):
    """A conflicting row is a mismatch, and the whole append is rolled back."""
    chain.grow(blocks=2)
    await store.append(chain.blocks[:2])
    await store.connection.execute(
        "INSERT INTO bitnexus.transactions"
        " SELECT gen_random_uuid(), 2, 1, user_id, kind, payload, raw"
        " FROM bitnexus.transactions WHERE block_index = 1 AND position = 1"
    )
    with pytest.raises(CheckpointMismatchError, match="transactions_0_pkey"):
        await store.append(chain.blocks[2:])
    assert Progress(1, chain.blocks[1].hash) == await store.progress()
    assert (2, 5) == await counts(store)


@pytest.mark.asyncio
async def test_only_one_of_two_concurrent_writers_succeeds(store, database, chain, monkeypatch):
    """Even without the lock, the conditional update of the progress admits only one writer."""
    monkeypatch.setattr(CheckpointStore, "try_lock", AsyncMock(return_value=True))
    chain.grow(blocks=20)
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as other:
        results = await asyncio.gather(
            store.append(chain.blocks), other.append(chain.blocks), return_exceptions=True
        )
    assert [CheckpointMovedError] == [type(result) for result in results if result is not None]
    assert (21, 61) == await counts(store)


@pytest.mark.asyncio
async def test_the_lock_has_one_holder_and_ends_with_its_transaction(store, database, chain):
    """A second writer gets an error and changes nothing."""
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as other:
        async with other.connection.transaction():
            assert await other.try_lock()
            with pytest.raises(CheckpointLockedError):
                await store.append(chain.blocks)
        await store.append(chain.blocks)
    assert (1, 1) == await counts(store)


@pytest.mark.asyncio
async def test_nodes_of_the_previous_release_share_the_lock(store, database, chain):
    """Older nodes take the lock per session, and must exclude newer nodes during an upgrade."""
    take = "SELECT pg_try_advisory_lock(%s, %s)"
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as older:
        async with store.connection.transaction():
            assert await store.try_lock()
            assert (False,) == await (await older.execute(take, LOCK_KEY)).fetchone()
        assert (True,) == await (await older.execute(take, LOCK_KEY)).fetchone()
        with pytest.raises(CheckpointLockedError):
            await store.append(chain.blocks)
        await older.execute("SELECT pg_advisory_unlock(%s, %s)", LOCK_KEY)
        await store.append(chain.blocks)


@pytest.mark.asyncio
async def test_a_database_of_another_cluster_is_refused(store, database, chain):
    other = Chain("other")
    async with await CheckpointStore.connect(database, cluster_id=other.cluster_id) as wrong:
        with pytest.raises(CheckpointClusterError, match="belongs to cluster"):
            await wrong.ensure_schema()
        with pytest.raises(CheckpointClusterError):
            await wrong.progress()


@pytest.mark.asyncio
async def test_tables_of_another_version_are_refused(store):
    newer = SCHEMA_VERSION + 1
    await store.connection.execute(
        "INSERT INTO bitnexus.schema_version (version) VALUES (%s)", (newer,)
    )
    with pytest.raises(CheckpointSchemaError, match=f"version {newer}, but this release uses"):
        await store.progress()


@pytest.mark.asyncio
async def test_a_database_in_another_encoding_is_refused(postgres, chain):
    """Only UTF-8 can store every transaction. The SQL in the error creates such a database."""
    cluster_id = chain.cluster_id
    with psycopg.connect(postgres, autocommit=True) as connection:
        connection.execute("CREATE DATABASE ascii ENCODING SQL_ASCII TEMPLATE template0")
        async with await CheckpointStore.connect(
            f"{postgres} dbname=ascii", cluster_id=cluster_id
        ) as store:
            with pytest.raises(CheckpointSchemaError, match="encoded in SQL_ASCII") as refusal:
                await store.ensure_schema()
        connection.execute(sql_in(refusal.value))
    async with await CheckpointStore.connect(
        f"{postgres} dbname=ascii_utf8", cluster_id=cluster_id
    ) as store:
        await store.ensure_schema()


@pytest.mark.asyncio
async def test_missing_privilege_is_reported_with_its_remedy(database, chain):
    """Running the SQL in the error unchanged fixes the problem."""
    cluster_id = chain.cluster_id
    with psycopg.connect(database, autocommit=True) as connection:
        for role in ("maker", "Late-comer"):
            connection.execute(SQL("DROP ROLE IF EXISTS {}").format(Identifier(role)))
            connection.execute(SQL("CREATE ROLE {} LOGIN").format(Identifier(role)))
        async with await CheckpointStore.connect(
            f"{database} user=maker", cluster_id=cluster_id
        ) as store:
            with pytest.raises(CheckpointSchemaError, match="the tables are absent") as refusal:
                await store.ensure_schema()
            connection.execute(sql_in(refusal.value))
            await store.ensure_schema()
            await store.append(chain.blocks)
        async with await CheckpointStore.connect(
            f"{database} user=Late-comer", cluster_id=cluster_id
        ) as store:
            with pytest.raises(MissingPrivilegeError, match="--role Late-comer`") as refusal:
                await store.progress()
            connection.execute(sql_in(refusal.value))
            assert Progress(0, chain.blocks[0].hash) == await store.progress()
            with pytest.raises(MissingPrivilegeError, match="permission denied"):
                await store.append(chain.blocks)
        connection.execute("DROP SCHEMA bitnexus CASCADE")


def sql_in(error):
    """Return the SQL statements that an error suggests."""
    found = re.search(r"(CREATE|GRANT) .*;", str(error))
    return found[0].encode()


@pytest.mark.asyncio
async def test_a_connection_lost_in_the_middle_leaves_nothing(store, database, chain):
    """The partial append is rolled back, and the same append then succeeds."""
    chain.grow(blocks=100, transactions=20)
    append = asyncio.create_task(store.append(chain.blocks))
    pid = store.connection.info.backend_pid
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as other:
        await other.connection.execute("SELECT pg_terminate_backend(%s)", (pid,))
        with pytest.raises(psycopg.OperationalError):
            await append
        assert (0, 0) == await counts(other)
        await other.append(chain.blocks)
        assert (101, 2001) == await counts(other)


@pytest.mark.asyncio
async def test_a_block_that_the_tables_cannot_hold_is_named(store, chain):
    """A term beyond 63 bits cannot be stored, and nothing is changed."""
    header = msgspec.structs.replace(chain.blocks[0].header, term=1 << 63)
    block = assemble_block(header, bytes(64), chain.blocks[0].transactions)
    with pytest.raises(UnstorableBlockError, match="batch that starts at block 0"):
        await store.append([block])
    assert (0, 0) == await counts(store)


def test_rows_come_in_slices_of_bounded_work(chain):
    """Neither many small nor a few large transactions make a slice that stalls the loop."""
    chain.add([chain.transaction(n) for n in range(1_000)])
    chain.add([chain.transaction("x" * 60_000) for _ in range(10)])
    slices = list(transaction_slices(chain.blocks[1:2]))
    assert 4 == len(slices)
    large = list(transaction_slices(chain.blocks[2:]))
    assert max(map(len, large)) < 3 * 2 * 61_000
    # The slices together contain every row.
    assert 1_000 == b"".join(slices).count(b"\x00\x07\x00\x00\x00\x10")


def test_payload_json_preserves_number_types(chain):
    raw = chain.transaction({"b": 1.0, "a": (1 << 64) - 1, "c": "ü"})
    expected = '{"a":18446744073709551615,"b":1.0,"c":"ü"}'.encode()
    assert expected == payload_json(decode_transaction(raw).payload)
