"""Builds the optional indexes of docs/develop/search.md while the copy continues.

PostgreSQL cannot index a partitioned table concurrently. Each index is therefore created on the
parent only, built concurrently on each partition, and then attached. It becomes valid with the
last partition, and new partitions inherit it. An interrupted build resumes at the next run.
"""

from typing import Final

from psycopg import AsyncConnection, errors
from psycopg.sql import SQL, Composable, Identifier

from bitnexus.storage.postgres.schema import CheckpointSchemaError, wait_for_writer_lock

# No key has an unlimited size, because a value that does not fit into an index stops the copy.
# jsonb_path_ops stores hashes.
_INDEXES: Final = (
    (
        "decisions",
        "metadata",
        SQL("USING gin (metadata jsonb_path_ops) WHERE metadata IS NOT NULL"),
    ),
    ("entries", "amount", SQL("(abs(amount))")),
    ("decisions", "date", SQL("(date)")),
)
_UNINDEXED_PARTITIONS: Final = """
    SELECT relname FROM pg_inherits JOIN pg_class ON oid = inhrelid
    WHERE inhparent = %s::regclass AND oid NOT IN (
        SELECT indrelid FROM pg_inherits JOIN pg_index ON indexrelid = inhrelid
        WHERE inhparent = %s::regclass
    )
    ORDER BY oid
"""
_IS_INVALID: Final = "SELECT FROM pg_index WHERE indexrelid = to_regclass(%s) AND NOT indisvalid"


async def build_search_indexes(connection: AsyncConnection) -> None:
    """Build the missing search indexes. Raises CheckpointSchemaError or psycopg.Error.

    The connection must be in autocommit mode, and the tables for accounts must exist.
    """
    for table, subject, definition in _INDEXES:
        index = f"{table}_search_{subject}"
        names = f"bitnexus.{table}", f"bitnexus.{index}"
        create = SQL("CREATE INDEX IF NOT EXISTS {} ON ONLY bitnexus.{} {}")
        await _alter(connection, create.format(Identifier(index), Identifier(table), definition))
        cursor = await connection.execute(_UNINDEXED_PARTITIONS, names)
        for (partition,) in await cursor.fetchall():
            part = f"{partition}_search_{subject}"
            await _build(connection, partition, part, definition)
            attach = SQL("ALTER INDEX bitnexus.{} ATTACH PARTITION bitnexus.{}")
            await _alter(connection, attach.format(Identifier(index), Identifier(part)))


async def _build(
    connection: AsyncConnection, partition: str, index: str, definition: Composable
) -> None:
    """Index one partition without blocking writes. Replace the remains of an interrupted build."""
    if (await connection.execute(_IS_INVALID, [f"bitnexus.{index}"])).rowcount:
        drop = SQL("DROP INDEX CONCURRENTLY bitnexus.{}")
        await connection.execute(drop.format(Identifier(index)))
    create = SQL("CREATE INDEX CONCURRENTLY IF NOT EXISTS {} ON bitnexus.{} {}")
    await connection.execute(create.format(Identifier(index), Identifier(partition), definition))
    # An expression has no statistics yet, and autovacuum does not analyze a full partition again.
    await connection.execute(SQL("ANALYZE bitnexus.{}").format(Identifier(partition)))


async def _alter(connection: AsyncConnection, statement: Composable) -> None:
    """Run a short statement between two batches of the copy, which waits for 2 s at most."""
    try:
        async with connection.transaction():
            await wait_for_writer_lock(connection)
            await connection.execute(SQL("SET LOCAL lock_timeout = '2s'; {}").format(statement))
    except errors.LockNotAvailable as error:
        raise CheckpointSchemaError(
            "the search indexes are incomplete, because another transaction holds a lock on the "
            "tables. Run the command again to resume"
        ) from error
