"""The checkpoint in PostgreSQL as a `Copy`.

Import this module lazily, because importing psycopg takes a sixth of a node's startup time.
"""

from collections.abc import AsyncGenerator
from typing import Any, Final

import psycopg

from bitnexus.consensus.block import Block
from bitnexus.node.recovery.copies.copy import GapError, Point, Span
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.read import StoredBlockError, stored_block
from bitnexus.storage.postgres.schema import CheckpointError

_NEAR: Final = "SELECT index, hash FROM bitnexus.blocks WHERE index <= %s ORDER BY 1 DESC LIMIT 1"
_SPAN: Final = (
    "SELECT count(*), coalesce(sum(transaction_count), 0) FROM bitnexus.blocks WHERE index >= %s"
)


class PostgresCopy:
    """A checkpoint database. The first call of a method connects, and `aclose` disconnects."""

    errors: tuple[type[Exception], ...] = (psycopg.Error, CheckpointError)

    def __init__(self, dsn: str, cluster_id: bytes) -> None:
        self._dsn = dsn
        self._cluster_id = cluster_id
        self._store: CheckpointStore | None = None

    async def end(self) -> Point | None:
        """Return the block that the progress row names."""
        progress = await (await self._connected()).progress()
        return None if progress is None else Point(progress.index, progress.hash)

    async def point_near(self, index: int) -> Point | None:
        """Return the last row of `blocks` up to `index`."""
        return next((Point(*row) for row in await self._rows(_NEAR, index)), None)

    async def blocks(self, first: int, last: int) -> AsyncGenerator[Block]:
        """Yield the blocks from `first` to `last`."""
        for index in range(first, last + 1):
            try:
                yield await stored_block(await self._connected(), index)
            except StoredBlockError as error:
                raise GapError(error.index, error.what) from error

    async def span_from(self, first: int) -> Span:
        """Count the rows of `blocks` from index `first` on."""
        [row] = await self._rows(_SPAN, first)
        return Span(*row)

    async def aclose(self) -> None:
        """Close the connection."""
        if self._store is not None:
            await self._store.close()

    async def _rows(self, query: str, index: int) -> list[tuple[Any, ...]]:
        store = await self._connected()
        return await (await store.connection.execute(query, (index,))).fetchall()

    async def _connected(self) -> CheckpointStore:
        if self._store is None:
            self._store = await CheckpointStore.connect(self._dsn, cluster_id=self._cluster_id)
        return self._store
