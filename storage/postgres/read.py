"""Reconstructs the exact bytes of blocks from the PostgreSQL copy alone.

The tables contain every header field, the signature and the canonical bytes of each transaction.
The other columns and the entries exist only for SQL queries. They are not part of a block, and the
caller is notified if they contradict the canonical bytes. An accepted conditional or signed record
has a row in `transactions` too, but the block holds its decision. The data is untrusted, so the
caller must verify each block.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Final

import msgspec
from psycopg import AsyncConnection

from bitnexus.consensus.block import ZERO_HASH, Block, Header, block_from_parts
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.compare import (
    Difference,
    Row,
    Table,
    changed_decisions,
    changed_in,
    stored_rows,
)
from bitnexus.storage.postgres.rows import BLOCK_COLUMNS
from bitnexus.storage.postgres.schema import (
    CheckpointError,
    CheckpointSchemaError,
    has_accounts,
    installed_version,
)

_NO_END: Final = (1 << 63) - 1
"""An upper bound on block indexes."""
_BLOCK: Final = f"""
    SELECT {", ".join(BLOCK_COLUMNS)} FROM bitnexus.blocks WHERE index = %s
"""  # noqa: S608 - interpolates only constant column names
_ITS_TRANSACTIONS: Final = "SELECT position, raw FROM bitnexus.transactions WHERE block_index = %s"
_ITS_DECISIONS: Final = "SELECT position, raw FROM bitnexus.decisions WHERE block_index = %s"


class StoredBlockError(CheckpointError):
    """The database rows at `index` do not form a valid block."""

    def __init__(self, index: int, what: str) -> None:
        super().__init__(f"block {index}: {what}")
        self.index = index
        self.what = what


async def open_checkpoints(dsn: str) -> CheckpointStore:
    """Connect to a checkpoint database and adopt the cluster id that it stores.

    Raises CheckpointSchemaError if it has no checkpoints, or psycopg.Error.
    """
    store = await CheckpointStore.connect(dsn, cluster_id=ZERO_HASH)
    try:
        return CheckpointStore(store.connection, await _stored_cluster(store))
    except BaseException:
        await store.close()
        raise


async def stored_blocks(
    store: CheckpointStore, *, through: int, on_change: Callable[[Difference], None]
) -> AsyncGenerator[Block]:
    """Yield the stored blocks 0 to `through` from one snapshot.

    `on_change` is called for each transaction row whose columns contradict its `raw` bytes, and
    for the first such row of a block's decisions, before the block is yielded or rejected. Raises
    StoredBlockError if a block is missing, is malformed or does not match its stored hash, or
    psycopg.Error.
    """
    connection = store.connection
    async with connection.transaction():
        await connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        async with aclosing(_rows_by_block(connection, through)) as rows:
            following = 0
            async for row, others in rows:
                if row[0] != following:
                    what = "is missing" if row[0] > following else "is an unexpected extra row"
                    raise StoredBlockError(min(row[0], following), what)
                yield _checked_block(row, others, on_change)
                following += 1
        if following <= through:
            raise StoredBlockError(following, "is missing")


async def stored_block(store: CheckpointStore, index: int) -> Block:
    """Return the stored block at `index`. Raises the same errors as `stored_blocks`."""
    async with store.connection.transaction():
        blocks = await store.connection.cursor(binary=True).execute(_BLOCK, (index,))
        row = await blocks.fetchone()
        if row is None:
            raise StoredBlockError(index, "is missing")
        queries = [_ITS_TRANSACTIONS]
        if await has_accounts(store.connection):
            queries.append(_ITS_DECISIONS)
        by_position: dict[int, bytes] = {}
        for query in queries:
            rows = await store.connection.cursor(binary=True).execute(query, (index,))
            by_position.update(await rows.fetchall())
        return _block_of(row, [by_position[position] for position in sorted(by_position)])


def _checked_block(
    row: tuple[Any, ...], others: list[Row], on_change: Callable[[Difference], None]
) -> Block:
    """Assemble a block, and report the other rows that contradict their `raw` bytes."""
    decisions = [one for one in others if one.place.table is Table.DECISIONS]
    decided = {one.place.position for one in decisions}
    plain = [
        one.values
        for one in others
        if one.place.table is Table.TRANSACTIONS and one.place.position not in decided
    ]
    for position, values in enumerate(plain):
        if (change := changed_in(values, position=position)) is not None:
            on_change(change)
    raws = [values[-1] for values in plain] + [one.values[-1] for one in decisions]
    block = _block_of(row, raws)
    if (derived := others[len(plain) :]) and (change := changed_decisions(block, derived)):
        on_change(change)
    return block


async def _stored_cluster(store: CheckpointStore) -> bytes:
    if await installed_version(store.connection) is not None:
        cursor = await store.connection.execute("SELECT cluster_id FROM bitnexus.checkpoint")
        row = await cursor.fetchone()
        if row is not None:
            return bytes(row[0])
    raise CheckpointSchemaError("the database contains no checkpoints")


async def _rows_by_block(
    connection: AsyncConnection, through: int
) -> AsyncGenerator[tuple[tuple[Any, ...], list[Row]]]:
    """Yield each block row together with the block's rows in the other tables."""
    block: tuple[Any, ...] | None = None
    found: list[Row] = []
    orphan_index: int | None = None
    async with aclosing(stored_rows(connection, {"last": through, "progress": _NO_END})) as rows:
        async for row in rows:
            place, is_block = row.place, row.place.table is Table.BLOCKS
            if not is_block and (block is None or place.block_index != block[0]):
                orphan_index = place.block_index if orphan_index is None else orphan_index
            elif not is_block:
                found.append(row)
            else:
                if block is not None:
                    yield block, found
                if orphan_index is not None:
                    raise StoredBlockError(orphan_index, "has transaction rows but no block row")
                block, found = row.values[:-1], []  # drop the column that checks `sealed_at`
    if block is not None:
        yield block, found


def _block_of(row: tuple[Any, ...], transactions: list[bytes]) -> Block:
    """Assemble a block from its rows. Raises StoredBlockError if they are invalid."""
    if None in row:
        raise StoredBlockError(row[0], "a column is NULL")
    values = dict(zip(BLOCK_COLUMNS, row, strict=True))
    stored_hash, signature = values.pop("hash"), values.pop("signature")
    try:
        values["nonce"] = int(values["nonce"])  # numeric holds the u64 but can also be NaN
        block = block_from_parts(
            msgspec.msgpack.encode(Header(**values)),
            signature,
            msgspec.msgpack.encode(transactions),
        )
    except (ValueError, OverflowError) as error:  # an InvalidBlockError is a ValueError
        raise StoredBlockError(row[0], str(error)) from error
    if block.hash != stored_hash:
        what = f"hash: the row has {stored_hash.hex()}, but its header hashes to {block.hash.hex()}"
        raise StoredBlockError(row[0], what)
    return block
