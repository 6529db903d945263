"""Finds the committed blocks that PostgreSQL holds beyond the end of a chain.

A forced recovery discards every block that the recovering node lacks. PostgreSQL may hold the last
copy of such blocks, so recovery verifies them and appends them first (`cluster.offline.tail`).
`bitnexus verify` checks such blocks too, because their rows affect the views.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import psycopg

from bitnexus.cluster.offline.chain_auditor import ChainAuditor
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.cluster.offline.tail import Fork, Span, Tail, check_next
from bitnexus.consensus.block import Block
from bitnexus.node.runtime.monitors.postgres_divergence import first_difference
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageError
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.compare import SavedBlocks
from bitnexus.storage.postgres.read import StoredBlockError, stored_block

_IGNORED_TIMEOUT_S: Final = 2.0
"""How long a recovery waits for a database that the operator has chosen to ignore."""
_SPAN: Final = (
    "SELECT count(*), coalesce(sum(transaction_count), 0) FROM bitnexus.blocks WHERE index >= %s"
)


class ExtendedChain:
    """A sequential `BlockReader` of a chain, and then of the signed blocks that PostgreSQL adds."""

    def __init__(self, chain: ChainStore, store: CheckpointStore) -> None:
        self._saved, self._store = SavedBlocks(chain), store
        self._auditor = ChainAuditor.deferring(chain)
        self.last_saved = self._auditor.next_index - 1
        self.saved_transactions = 0
        """The number of transactions that were read from the chain."""

    async def committed_blocks(self, first: int, max_bytes: int) -> Sequence[Block]:
        """Return the next blocks. Raises ChainRefusedError for an invalid block of PostgreSQL."""
        if first > self.last_saved:
            block = await _read_block(self._store, self._auditor.next_index)
            check_next(self._auditor, block)
            return [block]
        blocks = await self._saved.committed_blocks(first, max_bytes)
        blocks = blocks[: self.last_saved + 1 - first]
        self.saved_transactions += sum(len(block.transactions) for block in blocks)
        return blocks


def find_postgres_fork(dsn: str, tail: Tail) -> Fork | None:
    """Return the two branches if PostgreSQL contradicts the newest block that both have.

    Raises:
        CheckpointError, psycopg.Error: the database belongs to another cluster, or cannot be read.
    """

    async def compare() -> Fork | None:
        async with await CheckpointStore.connect(dsn, cluster_id=tail.cluster_id) as store:
            return await _find_fork(store, tail)

    return asyncio.run(compare())


def extend_from_postgres(dsn: str, tail: Tail) -> None:
    """Add the database's newer blocks to `tail`.

    Raises:
        ChainRefusedError: a block is missing or fails verification.
        CheckpointError, psycopg.Error: the database cannot be read.
    """

    async def read() -> None:
        async with await CheckpointStore.connect(dsn, cluster_id=tail.cluster_id) as store:
            if (end := await store.progress()) is not None:
                for index in range(tail.last_index + 1, end.index + 1):
                    tail.add(await _read_block(store, index))

    asyncio.run(read())


def loss_in_postgres(dsn: str, tail: Tail) -> Span | None:
    """Count the blocks that only the database has. Return None if it does not respond quickly."""

    async def count() -> Span:
        async with (
            asyncio.timeout(_IGNORED_TIMEOUT_S),
            await CheckpointStore.connect(dsn, cluster_id=tail.cluster_id) as store,
        ):
            if await store.progress() is None:
                return Span()
            fork = await _find_fork(store, tail)
            return fork.in_copy if fork else await _span_from(store, tail.last_index + 1)

    try:
        return asyncio.run(count())
    except psycopg.Error, StorageError, TimeoutError:
        return None


async def _find_fork(store: CheckpointStore, tail: Tail) -> Fork | None:
    async def hash_at(index: int) -> bytes:
        return tail.hash_at(index)

    if (end := await store.progress()) is None:
        return None
    shared = min(end.index, tail.last_index)
    if await store.block_hash(shared) == tail.hash_at(shared):
        return None
    first = min(shared, await first_difference(store, hash_at, shared))
    return Fork(first, await _span_from(store, first), tail.span_from(first))


async def _span_from(store: CheckpointStore, first: int) -> Span:
    [(blocks, transactions)] = await (await store.connection.execute(_SPAN, (first,))).fetchall()
    return Span(blocks, transactions)


async def _read_block(store: CheckpointStore, index: int) -> Block:
    try:
        return await stored_block(store, index)
    except StoredBlockError as error:
        raise ChainRefusedError(error.index, error.what) from error
