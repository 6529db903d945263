"""Appends committed blocks to PostgreSQL in order and exactly once.

One SQL transaction copies the blocks and their transactions and updates the progress row, so a
crash leaves all of them or none. The update is a compare-and-swap on the previous index and hash,
so one of two concurrent writers fails even if the advisory lock does not separate them. The lock is
transaction-scoped, because a pooler can assign each transaction a different session. A database
holds one cluster. It is a read model that can be rebuilt from the chain, and copied rows are never
overwritten.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import pairwise
from operator import itemgetter
from types import TracebackType
from typing import Protocol, Self

from psycopg import AsyncConnection, AsyncCursor, OperationalError, errors

from bitnexus.consensus.block import ZERO_HASH, Block, InvalidTransactionError, is_format_switch
from bitnexus.consensus.decisions import has_decisions
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT
from bitnexus.storage.postgres.connection import connect
from bitnexus.storage.postgres.decision_rows import (
    DECISION_COLUMNS,
    ENTRY_COLUMNS,
    Values,
    absent_columns,
    decision_rows,
)
from bitnexus.storage.postgres.frozen_writer import MESSAGE_BYTES
from bitnexus.storage.postgres.rows import (
    BLOCK_COLUMNS,
    BLOCK_TYPES,
    COPY_HEADER,
    COPY_TRAILER,
    TRANSACTION_COLUMNS,
    UnstorableBlockError,
    block_row,
    jsonb,
    transaction_slices,
)
from bitnexus.storage.postgres.schema import (
    LOCK_KEY,
    CheckpointError,
    CheckpointSchemaError,
    MissingPrivilegeError,
    OutdatedViewsError,
    check_row_security,
    grant,
    has_accounts,
    installed_version,
    migrate,
    update_views,
)
from bitnexus.storage.postgres.search_indexes import build_search_indexes

_CONNECTION_DEFAULTS = {
    "connect_timeout": "5",
    "application_name": "bitnexus-checkpoint",
    # Detect a network that silently drops packets within a minute instead of hours.
    "keepalives_idle": "30",
    "keepalives_interval": "10",
    "keepalives_count": "3",
    "tcp_user_timeout": "30000",
}
"""Connection parameters that the DSN can override."""
_LOCK = """
    SELECT pg_try_advisory_xact_lock(%s, %s),
        set_config('lock_timeout', '10s', true),
        set_config('tcp_keepalives_idle', '30', true),
        set_config('tcp_keepalives_interval', '10', true),
        set_config('tcp_keepalives_count', '3', true)
"""
"""Takes the writer lock. The transaction-local settings make the server release a dead node's lock
and keep writers from waiting indefinitely."""
_STATEMENT_POOLING = "statement pooling"
"""Part of PgBouncer's error message when its pool mode forbids transactions."""

COPY_BLOCKS = f"COPY bitnexus.blocks ({', '.join(BLOCK_COLUMNS)}) FROM STDIN (FORMAT BINARY)"
COPY_TRANSACTIONS = (
    f"COPY bitnexus.transactions ({', '.join(TRANSACTION_COLUMNS)}) FROM STDIN (FORMAT BINARY)"
)
_SENT_AS_BYTES = ("uuid", "jsonb")
"""The types whose values are already in their binary form."""
_JSONB_POSITIONS = [n for n, kind in enumerate(DECISION_COLUMNS.values()) if kind == "jsonb"]
_SLICE_S = 0.001
"""How long rows are encoded before the node's event loop runs again."""
_MOVE = """
    UPDATE bitnexus.checkpoint SET index = %s, hash = %s, updated_at = now()
    WHERE cluster_id = %s AND index = %s AND hash = %s
    RETURNING bitnexus.make_partitions(index)
"""
"""Advances the progress row and creates the partitions that the new rows need."""


class CheckpointClusterError(CheckpointError):
    """The database holds the checkpoints of another cluster. Both ids are 32 bytes."""

    def __init__(self, *, found: bytes, expected: bytes) -> None:
        super().__init__(
            f"the database belongs to cluster {found.hex()[:16]}…, not to {expected.hex()[:16]}…"
        )
        self.found = found
        self.expected = expected


class CheckpointMismatchError(CheckpointError):
    """The database's block at `index` differs from the chain's block. Nothing was changed."""

    def __init__(self, index: int, what: str) -> None:
        super().__init__(f"PostgreSQL differs from the chain at block {index}: {what}")
        self.index = index
        self.what = what


class CheckpointMovedError(CheckpointError):
    """Another writer copied blocks first, so nothing was changed. Call `progress` and retry."""


class CheckpointLockedError(CheckpointError):
    """Another writer holds the lock. Nothing was changed."""

    def __init__(self) -> None:
        super().__init__("another node is writing checkpoints to the database")


class PoolerError(CheckpointError):
    """A connection pooler in front of the database does not allow transactions."""

    def __init__(self) -> None:
        super().__init__(
            "the connection pooler rejects transactions, which checkpoints require. Set "
            "`pool_mode = transaction` for this database in pgbouncer.ini, or connect to "
            "PostgreSQL directly"
        )


@dataclass(frozen=True, slots=True)
class Progress:
    """The index and hash of the last block copied to PostgreSQL."""

    index: int
    hash: bytes


class BlockReader(Protocol):
    """A source of committed blocks: a running node or a chain on disk."""

    async def committed_blocks(self, first: int, max_bytes: int) -> Sequence[Block]:
        """Return about `max_bytes` of committed blocks from index `first`, at least one block.

        Raises LookupError if block `first` does not exist.
        """
        ...


class CheckpointStore:
    """A connection to the checkpoint database of the cluster `cluster_id`.

    Every method can raise psycopg.Error. After OperationalError or InterfaceError, the database is
    unreachable and the connection is unusable.
    """

    def __init__(self, connection: AsyncConnection, cluster_id: bytes) -> None:
        assert len(cluster_id) == len(ZERO_HASH)
        self.connection = connection
        self.cluster_id = cluster_id
        self.views_error: OutdatedViewsError | None = None
        """Why this connection could not update the views. It does not try again."""

    @classmethod
    async def connect(cls, dsn: str, *, cluster_id: bytes) -> Self:
        """Connect to the database, whose tables need not exist yet. Raises psycopg.Error."""
        return cls(await _connect(dsn), cluster_id)

    async def close(self) -> None:
        """Close the connection."""
        await self.connection.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def try_lock(self) -> bool:
        """Try to take the writer lock for the open transaction. Return True on success.

        The lock also excludes nodes of older releases, which hold it for a whole session.
        """
        cursor = await self.connection.execute(_LOCK, LOCK_KEY)
        row = await cursor.fetchone()
        assert row is not None
        return bool(row[0])

    @asynccontextmanager
    async def _writing(self) -> AsyncIterator[None]:
        """Open an SQL transaction that holds the writer lock.

        Raises CheckpointLockedError, PoolerError or MissingPrivilegeError.
        """
        try:
            async with self.connection.transaction():
                if not await self.try_lock():
                    raise CheckpointLockedError
                yield
        except errors.InsufficientPrivilege as error:
            raise MissingPrivilegeError(self.connection, error) from error
        except OperationalError as error:
            if _STATEMENT_POOLING in str(error):
                raise PoolerError from error
            raise
        except (ValueError, errors.Error) as error:
            # If a session ends behind a pooler, the server and the pooler each send an error.
            # psycopg expects a single result, and raises ValueError or InternalError.
            if self.connection.broken:
                raise OperationalError("the connection was lost during a transaction") from error
            raise

    async def ensure_schema(self) -> None:
        """Create the tables, or migrate them to the version for chain format 1.

        Raises CheckpointSchemaError, CheckpointClusterError or any error that `_writing` raises.
        """
        async with self._writing():
            await migrate(self.connection)
            await self.connection.execute(
                "INSERT INTO bitnexus.checkpoint (cluster_id, index, hash) VALUES (%s, -1, %s)"
                " ON CONFLICT DO NOTHING",
                (self.cluster_id, ZERO_HASH),
            )
            await self.progress()
            await self._update_views()

    async def _update_views(self) -> None:
        """Update the views if possible. Outdated views must not stop the copy."""
        if self.views_error is None:
            try:
                await update_views(self.connection)
            except OutdatedViewsError as error:
                self.views_error = error

    async def progress(self) -> Progress | None:
        """Return the index and hash of the last copied block, or None if nothing was copied yet.

        Raises CheckpointSchemaError, CheckpointClusterError or MissingPrivilegeError.
        """
        try:
            if await installed_version(self.connection) is None:
                return None
            cursor = await self.connection.execute(
                "SELECT cluster_id, index, hash FROM bitnexus.checkpoint"
            )
        except errors.InsufficientPrivilege as error:
            raise MissingPrivilegeError(self.connection, error) from error
        row = await cursor.fetchone()
        if row is None:
            return None
        cluster_id, index, block_hash = row
        if cluster_id != self.cluster_id:
            raise CheckpointClusterError(found=cluster_id, expected=self.cluster_id)
        return Progress(index, block_hash) if index >= 0 else None

    async def block_hash(self, index: int) -> bytes | None:
        """Return the hash of the copied block at `index`, or None if it does not exist."""
        cursor = await self.connection.execute(
            "SELECT hash FROM bitnexus.blocks WHERE index = %s", (index,)
        )
        row = await cursor.fetchone()
        return None if row is None else bytes(row[0])

    async def append(self, blocks: Sequence[Block]) -> None:
        """Copy the next consecutive blocks to PostgreSQL in one durable SQL transaction.

        A format switch among the blocks migrates the schema in the same transaction. After an error
        nothing has changed, unless the connection was lost during the commit. The outcome is then
        unknown until the progress row is read again. Raises CheckpointMovedError,
        CheckpointMismatchError, CheckpointSchemaError, UnstorableBlockError or any error that
        `_writing` raises.
        """
        assert blocks
        for parent, block in pairwise(blocks):
            assert block.index == parent.index + 1
            assert block.previous_hash == parent.hash
        try:
            async with self._writing(), self.connection.cursor() as cursor:
                await self._move(cursor, blocks)
                for switch in filter(is_format_switch, blocks):
                    await migrate(self.connection, chain_format=switch.header.version)
                    await self._update_views()
                await _copy_blocks(cursor, blocks)
                await _copy_transactions(cursor, blocks)
                if decided := [block for block in blocks if has_decisions(block.transactions)]:
                    await _copy_decisions(cursor, decided)
        except errors.FeatureNotSupported:
            await check_row_security(self.connection)
            raise
        except errors.IntegrityError as error:
            raise CheckpointMismatchError(blocks[0].index, _one_line(error)) from error
        except (errors.DataError, OverflowError, InvalidTransactionError) as error:
            raise UnstorableBlockError(
                f"cannot store the batch that starts at block {blocks[0].index}: {_one_line(error)}"
            ) from error

    async def _move(self, cursor: AsyncCursor, blocks: Sequence[Block]) -> None:
        """Advance the progress row to the last block. Raise if another writer changed the row.

        This runs before any insert, so that its row lock makes a second writer wait and then fail.
        """
        first, last = blocks[0], blocks[-1]
        values = (last.index, last.hash, self.cluster_id, first.index - 1, first.previous_hash)
        await cursor.execute(_MOVE, values)
        if cursor.rowcount == 1:
            return
        found = await self.progress()
        index = -1 if found is None else found.index
        if index != first.index - 1:
            raise CheckpointMovedError(f"the last copied block is {index}, not {first.index - 1}")
        found_hash = ZERO_HASH if found is None else found.hash
        detail = f"its hash is {found_hash.hex()}, not {first.previous_hash.hex()}"
        raise CheckpointMismatchError(index, detail)


async def prepare(
    dsn: str, *, role: str | None, chain_format: int | None = 1, search_indexes: bool = False
) -> int | None:
    """Create or migrate the tables on behalf of an unprivileged `role`, and grant it access.

    If `chain_format` is None, new tables fit a new chain, and existing tables keep their format.
    Returns the schema version. Raises CheckpointSchemaError or psycopg.Error.
    """
    async with await _connect(dsn) as connection:
        async with connection.transaction():
            if chain_format is None:
                chain_format = 1 if await installed_version(connection) else MAX_CHAIN_FORMAT
            await migrate(connection, chain_format=chain_format)
            if search_indexes and not await has_accounts(connection):
                raise CheckpointSchemaError(
                    "the search indexes need the tables for accounts, which this database lacks. "
                    "Pass the cluster's --chain-format, which must be 2 or higher"
                )
            await update_views(connection)
            if role is not None:
                await grant(connection, role)
        if search_indexes:
            await build_search_indexes(connection)
        return await installed_version(connection)


async def _connect(dsn: str) -> AsyncConnection:
    """Open a connection with timeouts and TCP keepalives."""
    return await connect(dsn, defaults=_CONNECTION_DEFAULTS)


async def _copy_blocks(cursor: AsyncCursor, blocks: Sequence[Block]) -> None:
    async with cursor.copy(COPY_BLOCKS) as copy:
        copy.set_types(BLOCK_TYPES)
        for block in blocks:
            await copy.write_row(block_row(block))


async def _copy_transactions(cursor: AsyncCursor, blocks: Sequence[Block]) -> None:
    """Copy the transaction rows, encoding each slice while the server stores the previous slice."""
    async with cursor.copy(COPY_TRANSACTIONS) as copy:
        await copy.write(COPY_HEADER)
        for packed in transaction_slices(blocks):
            for start in range(0, len(packed), MESSAGE_BYTES):
                await copy.write(packed[start : start + MESSAGE_BYTES])
            await asyncio.sleep(0)  # yield to the node's event loop
        await copy.write(COPY_TRAILER)


async def _copy_decisions(cursor: AsyncCursor, blocks: Sequence[Block]) -> None:
    """Copy the decisions and then their entries, decoding each decision once."""
    entries: deque[Values] = deque()

    def decisions() -> Iterator[Values]:
        for block in blocks:
            for row, its_entries in decision_rows(block):
                entries.extend(its_entries)
                values = list(row)
                for number in _JSONB_POSITIONS:
                    values[number] = values[number] and jsonb(values[number])
                yield tuple(values)

    absent = absent_columns(await installed_version(cursor.connection))
    await _copy_rows(cursor, "decisions", DECISION_COLUMNS, absent, decisions())
    # Free the rows one by one, because freeing all at once would block the event loop.
    drained = (entries.popleft() for _ in range(len(entries)))
    await _copy_rows(cursor, "entries", ENTRY_COLUMNS, absent, drained)


async def _copy_rows(
    cursor: AsyncCursor,
    table: str,
    columns: Mapping[str, str],
    absent: frozenset[str],
    rows: Iterable[Values],
) -> None:
    """Copy rows, without the columns that are `absent` from the installed schema."""
    if absent:
        rows = map(itemgetter(*(n for n, name in enumerate(columns) if name not in absent)), rows)
        columns = {name: kind for name, kind in columns.items() if name not in absent}
    statement = f"COPY bitnexus.{table} ({', '.join(columns)}) FROM STDIN (FORMAT BINARY)"
    async with cursor.copy(statement) as copy:
        copy.set_types(["bytea" if one in _SENT_AS_BYTES else one for one in columns.values()])
        slice_end = time.monotonic() + _SLICE_S
        for row in rows:
            await copy.write_row(row)
            if time.monotonic() >= slice_end:
                await asyncio.sleep(0)
                slice_end = time.monotonic() + _SLICE_S


def _one_line(error: Exception) -> str:
    """Return the first line of an error, without PostgreSQL's detail lines."""
    return str(error).partition("\n")[0]
