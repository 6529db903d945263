"""Copies blocks into the database of `postgres_fixture`, and reads that copy."""

from contextlib import asynccontextmanager, contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import psycopg
from psycopg.conninfo import make_conninfo

from bitnexus.storage.postgres import schema
from bitnexus.storage.postgres.checkpoint import CheckpointStore, prepare
from bitnexus.storage.postgres.compare import compare
from bitnexus.storage.postgres.read import stored_blocks
from bitnexus.storage.postgres.schema import installed_version


async def copy_blocks(dsn, blocks, first=0):
    async with await CheckpointStore.connect(dsn, cluster_id=blocks[0].hash) as store:
        await store.ensure_schema()
        await store.append(blocks[first:])
        return await installed_version(store.connection)


async def compare_and_restore(dsn, blocks):
    """Return the first difference from the chain, and the blocks that a restore reads."""

    async def committed_blocks(first, _max_bytes):
        return blocks[first:]

    chain, last = SimpleNamespace(committed_blocks=committed_blocks), blocks[-1].index
    async with await CheckpointStore.connect(dsn, cluster_id=blocks[0].hash) as store:
        found = await compare(store, chain, through=last)
        restored = stored_blocks(store, through=last, on_change=lambda _: None)
        return found.difference, [one async for one in restored]


async def fetch(store, query):
    """Return the rows of a query."""
    return await (await store.connection.execute(query)).fetchall()


@asynccontextmanager
async def as_node(database):
    """Yield the DSN of a temporary role that may only copy blocks."""
    with psycopg.connect(database, autocommit=True) as owner:
        owner.execute('CREATE ROLE "a node\'s" LOGIN')
        try:
            await prepare(database, role="a node's")
            yield f"{database} user='a node\\'s'"
        finally:
            owner.execute('DROP OWNED BY "a node\'s"')
            owner.execute('DROP ROLE "a node\'s"')


def execute(dsn, query, *values):
    """Run statements on a new connection, and return the rows of the first statement."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(query, values or None)
        return cursor.fetchall() if cursor.description else None


@contextmanager
def as_reader(database, tables):
    """Yield the DSN of the temporary role `viewer`, which may read these tables."""
    execute(database, "CREATE ROLE viewer LOGIN; GRANT USAGE ON SCHEMA bitnexus TO viewer")
    try:
        execute(database, f"GRANT SELECT ON {tables} TO viewer")
        yield make_conninfo(database, user="viewer")
    finally:
        execute(database, "DROP OWNED BY viewer; DROP ROLE viewer")


def like_0_10():
    """Keep nodes and `prepare` from installing the revisions that release 0.10 lacks."""
    query = schema._MISSING_REVISIONS.replace("WHERE is_missing", "WHERE is_missing AND number < 8")
    return patch.object(schema, "_MISSING_REVISIONS", query)
