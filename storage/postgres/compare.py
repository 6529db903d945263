"""Compares the PostgreSQL copy with the chain row by row and reports the first difference.

Both sides are read as ordered streams and compared like `comm` compares sorted files, so memory use
is bounded for any chain length and any number of extra rows. All columns are recomputed
from the chain's bytes. All reads use one snapshot, so checkpointing can continue. The state tables
are then compared with the rows that they derive from.
"""

import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass
from decimal import Decimal
from enum import IntEnum, StrEnum, unique
from itertools import zip_longest
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
from psycopg import AsyncConnection

from bitnexus.consensus.accounts.results import count_plain, records_in
from bitnexus.consensus.block import Block, InvalidTransactionError, decode_transaction
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.postgres.checkpoint import BlockReader, CheckpointStore, Progress
from bitnexus.storage.postgres.decision_rows import (
    DECISION_COLUMNS,
    ENTRY_COLUMNS,
    absent_columns,
    decision_rows,
)
from bitnexus.storage.postgres.rows import (
    BLOCK_COLUMNS,
    TRANSACTION_COLUMNS,
    block_row,
    payload_json,
)
from bitnexus.storage.postgres.schema import (
    CheckpointSchemaError,
    has_accounts,
    has_states,
    installed_version,
)

_READ_BYTES = 4 << 20
_READ_BLOCKS = 1_000
_FETCHED_ROWS = 500
"""Rows per fetch. The size of a row is limited, which bounds memory use."""

_COMPARED_COLUMNS = (*BLOCK_COLUMNS, "sealed_at")
_BLOCKS = f"""
    SELECT {", ".join(BLOCK_COLUMNS)},
        sealed_at = (timestamp '1970-01-01' + timestamp_us * interval '1 microsecond')
            AT TIME ZONE 'UTC'
    FROM bitnexus.blocks
    WHERE index <= %(last)s OR index > %(progress)s ORDER BY index
"""  # noqa: S608 - interpolates only constant column names
"""The block query. It also checks the generated column `sealed_at`, which an owner can redefine."""
_TRANSACTIONS = """
    SELECT id, block_index, position, user_id, kind, payload::text, raw FROM bitnexus.transactions
    WHERE block_index <= %(last)s OR block_index > %(progress)s ORDER BY block_index, position
"""

_STATE_KEYS = {"account_states": "account", "hold_states": "id"}
_STATE_DIFFERENCE = """
    SELECT CASE WHEN stored.nth IS NULL THEN 'missing' WHEN expected IS NULL THEN 'extra'
            ELSE 'changed' END,
        coalesce(expected.block_index, stored.block_index, 0),
        coalesce(expected.position, stored.position),
        (
            SELECT min(key) FROM jsonb_each(to_jsonb(expected))
            WHERE value <> to_jsonb(stored.*) -> key
        )
    FROM (SELECT *, row_number() OVER (PARTITION BY {key}) AS nth FROM bitnexus.{table}) AS stored
    FULL JOIN (SELECT *, 1 AS nth FROM bitnexus.expected_{table}) AS expected USING ({key}, nth)
    WHERE to_jsonb(stored.*) IS DISTINCT FROM to_jsonb(expected) ORDER BY 2, 3 LIMIT 1
"""
"""Finds the first wrong row of a state table. `nth` exposes a duplicate row."""

_DEFAULTS = {"bool": "false"}
_READ_AS = {"uuid": "uuid_send({})", "jsonb": "{}::text"}


@unique
class Table(IntEnum):
    """The tables, in the order in which the rows of one block are compared."""

    BLOCKS = 0
    TRANSACTIONS = 1
    DECISIONS = 2
    ENTRIES = 3


def _select(table: Table, absent: frozenset[str]) -> str:
    """Return a table's query. A column that is `absent` from the schema reads as its default."""
    if table < Table.DECISIONS:
        return _BLOCKS if table is Table.BLOCKS else _TRANSACTIONS
    columns, order = DECISION_COLUMNS, "block_index, position"
    if table is Table.ENTRIES:
        columns, order = ENTRY_COLUMNS, f"{order}, account"
    values = ", ".join(
        _DEFAULTS.get(kind, "NULL") if name in absent else _READ_AS.get(kind, "{}").format(name)
        for name, kind in columns.items()
    )
    return f"""
        SELECT {values} FROM bitnexus.{table.name.lower()}
        WHERE block_index <= %(last)s OR block_index > %(progress)s ORDER BY {order}
    """  # noqa: S608 - interpolates only constant names


_COLUMNS = (_COMPARED_COLUMNS, TRANSACTION_COLUMNS, tuple(DECISION_COLUMNS), tuple(ENTRY_COLUMNS))
"""The column names of each `Table`."""

_PAYLOAD_DECODER = msgspec.msgpack.Decoder()
_JSON_ENCODER = msgspec.json.Encoder(order="sorted", decimal_format="number")
_JSON_DECODER = msgspec.json.Decoder(float_hook=Decimal)
"""Decodes numbers as Decimal, because distinct jsonb numbers can round to the same float."""


@unique
class DifferenceKind(StrEnum):
    """The way in which a PostgreSQL row differs from the chain."""

    MISSING = "missing"
    EXTRA = "extra"
    CHANGED = "changed"


@dataclass(frozen=True, slots=True)
class Difference:
    """A PostgreSQL row that differs from the chain.

    `position` is None for a block row and for the progress row. `column` is set if the kind is
    CHANGED. Only `changed_in` sets `transaction_id`. `table` is None for blocks and records.
    """

    kind: DifferenceKind
    index: int
    position: int | None
    column: str | None = None
    transaction_id: UUID | None = None
    table: str | None = None

    def __str__(self) -> str:
        row = f"block {self.index}"
        if self.position is not None:
            row += f", transaction {self.position}"
        if self.transaction_id is not None:
            row += f" (id {self.transaction_id})"
        if self.table is not None:
            row += f", table {self.table}"
        return f"{row}: {self.kind}" + (f" in column {self.column}" if self.column else "")


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of `compare`. `difference` is None if all rows match.

    Blocks 0 to `through` were compared, and -1 means none. `through` is lower than requested if
    PostgreSQL has only reached `checkpointed_index`.
    """

    through: int
    checkpointed_index: int
    blocks: int
    transactions: int
    difference: Difference | None


class Place(NamedTuple):
    """A row's sort key, which orders the rows of one block by table."""

    block_index: int
    table: Table
    position: int = 0
    account: str = ""


class Row(NamedTuple):
    """A row of any table: its sort key and its values in column order."""

    place: Place
    values: tuple[Any, ...]


class SavedBlocks:
    """Adapts an on-disk chain store to the `BlockReader` interface."""

    def __init__(self, chain: ChainStore) -> None:
        self._chain = chain

    async def committed_blocks(self, first: int, max_bytes: int) -> Sequence[Block]:
        """Return saved blocks from `first`. Raises BlockNotFoundError if the chain lacks them."""
        blocks = self._chain.blocks(first, max_blocks=_READ_BLOCKS, max_bytes=max_bytes)
        return blocks or [self._chain.block(first)]


async def compare(
    store: CheckpointStore,
    chain: BlockReader,
    *,
    through: int,
    on_block: Callable[[int], None] | None = None,
) -> Comparison:
    """Compare the rows of blocks 0 to `through` with the chain, and check for extra rows.

    Any row beyond the recorded progress is EXTRA. `on_block` is called with the index of each
    compared block. Raises CheckpointSchemaError if the tables are missing, psycopg.Error, and any
    error from `chain`.
    """
    connection = store.connection
    async with connection.transaction():
        await connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        if await installed_version(connection) is None:
            raise CheckpointSchemaError("the database contains no checkpoints")
        progress = await store.progress()
        checkpointed = -1 if progress is None else progress.index
        last = min(through, checkpointed)
        bounds = {"last": last, "progress": checkpointed}
        walk = _Walk(progress, on_block)
        async with (
            aclosing(stored_rows(connection, bounds)) as stored,
            aclosing(_chain_blocks(chain, last)) as blocks,
        ):
            difference = await walk.find_difference(stored, blocks)
        if difference is None and await has_states(connection):
            difference = await _state_difference(connection)
    return Comparison(last, checkpointed, walk.blocks, walk.transactions, difference)


async def _state_difference(connection: AsyncConnection) -> Difference | None:
    """Return the first row of a state table that contradicts the entries or decisions."""
    for table, key in _STATE_KEYS.items():
        cursor = await connection.execute(_STATE_DIFFERENCE.format(table=table, key=key))
        if (row := await cursor.fetchone()) is not None:
            kind, index, position, column = row
            return Difference(DifferenceKind(kind), index, position, column, table=table)
    return None


def changed_in(stored: tuple[Any, ...], *, position: int) -> Difference | None:
    """Return the first column of a transaction row that contradicts its `raw` bytes, or None.

    `stored` has the values of TRANSACTION_COLUMNS, with the payload as text. `position` is the
    row's position among the rows of its block. The `raw` bytes are not compared with the chain.
    """
    found_id, block_index, found_position, *_, raw = stored
    column: str | None = "raw"
    if raw is not None:
        with suppress(InvalidTransactionError):
            expected = _transaction_row(block_index, position, raw)
            column = _changed_column(expected, Row(expected.place, stored))
    if column is None:
        return None
    return Difference(DifferenceKind.CHANGED, block_index, found_position, column, found_id)


def changed_decisions(block: Block, stored: Sequence[Row]) -> Difference | None:
    """Return the first difference between a block's decisions and the rows derived from them.

    `stored` has the block's decided records, decisions and entries, in `Place` order. Returns
    None for decisions that cannot be decoded, because the caller's verification rejects them.
    """
    plain = count_plain(block.transactions)
    try:
        expected = [
            row for row in _rows_of(block) if row.place.table and row.place.position >= plain
        ]
    except ValueError, ArithmeticError:
        return None
    differences = (_row_difference(*pair) for pair in zip_longest(expected, stored))
    return next(filter(None, differences), None)


class _Walk:
    """Compares the stored rows with the chain's rows in lockstep."""

    def __init__(self, progress: Progress | None, on_block: Callable[[int], None] | None) -> None:
        self.blocks = 0
        self.transactions = 0
        self._progress = progress
        self._on_block = on_block
        self._next: Row | None = None

    async def find_difference(
        self, stored: AsyncIterator[Row], blocks: AsyncIterator[Block]
    ) -> Difference | None:
        """Return the first difference between the stored rows and the blocks of the chain."""
        self._next = await anext(stored, None)
        async for block in blocks:
            difference = await self._compare_block(stored, block)
            if difference is not None:
                return difference
            if self._on_block is not None:
                self._on_block(block.index)
        if self._next is not None:
            return _difference(DifferenceKind.EXTRA, self._next.place)
        return None

    async def _compare_block(self, stored: AsyncIterator[Row], block: Block) -> Difference | None:
        """Compare the expected rows of one block with the next stored rows."""
        for expected in _rows_of(block):
            if (difference := _row_difference(expected, self._next)) is not None:
                return difference
            self._next = await anext(stored, None)
        self.blocks += 1
        self.transactions += len(block.transactions)
        progress = self._progress
        if progress is not None and block.index == progress.index and block.hash != progress.hash:
            return Difference(DifferenceKind.CHANGED, block.index, None, "checkpoint.hash")
        return None


async def _chain_blocks(chain: BlockReader, last: int) -> AsyncGenerator[Block]:
    """Yield the chain's blocks 0 to `last`."""
    following = 0
    while following <= last:
        blocks = await chain.committed_blocks(following, _READ_BYTES)
        assert blocks, "a reader returns at least one block"
        for block in blocks:
            assert block.index == following
            if block.index > last:
                return
            yield block
            following += 1


async def stored_rows(
    connection: AsyncConnection, bounds: Mapping[str, int]
) -> AsyncGenerator[Row]:
    """Yield the rows of all tables in `Place` order, fetching them in bounded batches."""
    tables = list(Table) if await has_accounts(connection) else [Table.BLOCKS, Table.TRANSACTIONS]
    absent = absent_columns(await installed_version(connection))
    async with AsyncExitStack() as stack:
        cursors = {}
        upcoming: dict[Table, Row] = {}
        for table in tables:
            cursor = connection.cursor(f"compared_{table.name.lower()}", binary=True)
            cursors[table] = await stack.enter_async_context(cursor)
            cursor.itersize = _FETCHED_ROWS
            await cursor.execute(_select(table, absent), bounds)
            if (values := await anext(cursor, None)) is not None:
                upcoming[table] = _row(table, values)
        while upcoming:
            row = min(upcoming.values())
            block_index, table = row.place[:2]
            while row.place.block_index == block_index:
                yield row
                if (values := await anext(cursors[table], None)) is None:
                    del upcoming[table]
                    break
                row = _row(table, values)
            else:
                upcoming[table] = row


def _row(table: Table, values: tuple[Any, ...]) -> Row:
    if table is Table.BLOCKS:
        return Row(Place(values[0], table), values)
    account = values[3] if table is Table.ENTRIES else ""
    return Row(Place(values[1], table, values[2], account), values)


def _rows_of(block: Block) -> Iterator[Row]:
    """Yield the rows that PostgreSQL is expected to contain for a block."""
    yield _row(Table.BLOCKS, (*block_row(block), True))
    for position, raw in records_in(block.transactions):
        yield _transaction_row(block.index, position, raw)
    entries: list[Row] = []
    for decision, its_entries in decision_rows(block):
        yield _row(Table.DECISIONS, decision)
        entries += [_row(Table.ENTRIES, entry) for entry in its_entries]
    yield from sorted(entries)


def _transaction_row(block_index: int, position: int, raw: bytes) -> Row:
    """Derive the row of a transaction; raises InvalidTransactionError."""
    transaction = decode_transaction(raw)
    values = (
        UUID(bytes=transaction.id),
        block_index,
        position,
        transaction.user_id,
        transaction.kind,
        transaction.payload,
        raw,
    )
    return Row(Place(block_index, Table.TRANSACTIONS, position), values)


def _row_difference(expected: Row | None, stored: Row | None) -> Difference | None:
    """Compare the next expected row with the next stored row. At most one of them is None."""
    if expected is not None and (stored is None or stored.place > expected.place):
        return _difference(DifferenceKind.MISSING, expected.place)
    assert stored is not None
    if expected is None or stored.place < expected.place:
        return _difference(DifferenceKind.EXTRA, stored.place)
    column = _changed_column(expected, stored)
    return None if column is None else _difference(DifferenceKind.CHANGED, stored.place, column)


def _changed_column(expected: Row, stored: Row) -> str | None:
    """Return the name of the first column with an unexpected value, or None."""
    columns = _COLUMNS[expected.place.table]
    for column, value, found in zip(columns, expected.values, stored.values, strict=True):
        if isinstance(value, msgspec.Raw):
            # The value is a string unless the table definition was altered.
            is_same = isinstance(found, str) and _is_same_payload(value, found)
        else:
            is_same = value == found
        if not is_same:
            return column
    return None


def _is_same_payload(payload: msgspec.Raw, text: str) -> bool:
    """Return True if a msgpack payload and a jsonb text represent the same value.

    Both almost always encode to the same JSON. The exception is a float such as 1e300, which jsonb
    writes without an exponent. The values are then compared recursively.
    """
    try:
        if payload_json(payload) == _JSON_ENCODER.encode(_JSON_DECODER.decode(text)):
            return True
        found: object = json.loads(text, parse_float=Decimal)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return False  # not a valid payload, so the row was tampered with
    return _is_same(_PAYLOAD_DECODER.decode(payload), found)


def _is_same(expected: object, found: object) -> bool:
    """Compare two payloads. Unlike `==`, distinguish true from 1 and 1 from 1.0."""
    if isinstance(expected, dict):
        if not isinstance(found, dict) or expected.keys() != found.keys():
            return False
        return all(_is_same(value, found[key]) for key, value in expected.items())
    if isinstance(expected, list):
        if not isinstance(found, list) or len(expected) != len(found):
            return False
        return all(map(_is_same, expected, found))
    if type(expected) is float:
        # jsonb writes 2.0**63 as 9223372036854776000, the shortest decimal that round-trips.
        return type(found) in {int, Decimal} and Decimal(repr(expected)) == found
    return type(expected) is type(found) and expected == found


def _difference(kind: DifferenceKind, place: Place, column: str | None = None) -> Difference:
    position = None if place.table is Table.BLOCKS else place.position
    table = place.table.name.lower() if place.table >= Table.DECISIONS else None
    return Difference(kind, place.block_index, position, column, table=table)
