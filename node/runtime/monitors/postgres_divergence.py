"""Finds the first block of the PostgreSQL copy that a node's chain lacks.

Import this module lazily, because importing psycopg takes a sixth of a node's startup time.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import psycopg

from bitnexus.node.recovery.repository.divergence import Divergence, divergence_at
from bitnexus.node.system.aio.futures import uninterrupted
from bitnexus.storage.errors import StorageError
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.read import stored_block

if TYPE_CHECKING:
    from bitnexus.consensus.raft import Raft
    from bitnexus.node.runtime.checkpointer import Checkpointer
    from bitnexus.storage.chain.store import ChainStore


class PostgresComparison:
    """The database of a checkpointer as a `ChainCopy`. Each comparison opens its own connection."""

    setting = "postgres_dsn"

    def __init__(self, dsn: str, checkpointer: Checkpointer, raft: Raft, chain: ChainStore) -> None:
        self._dsn = dsn
        self._checkpointer = checkpointer
        self._raft = raft
        self._chain = chain
        self._compared_state = self._state

    @property
    def may_diverge(self) -> bool:
        """True if the checkpointer has a new alarm, or finds the database ahead of this leader."""
        checkpointer, raft = self._checkpointer, self._raft
        is_ahead = raft.leadership and checkpointer.checkpointed_index > raft.log.last_index
        return bool(is_ahead or checkpointer.alarm) and self._state != self._compared_state

    async def find_divergence(self) -> Divergence | None:
        """Compare the database with all saved blocks."""
        self._compared_state = self._state
        try:
            store = await CheckpointStore.connect(self._dsn, cluster_id=self._chain.cluster_id)
            async with store:
                return await self._search(store)
        except (psycopg.Error, StorageError):  # the checkpointer reports the failure
            return None

    @property
    def _state(self) -> tuple[int, int]:
        return self._checkpointer.checkpointed_index, self._checkpointer.errors

    async def _search(self, store: CheckpointStore) -> Divergence | None:
        """Bisect the hashes, starting with the newest block that both have."""
        if (end := await store.progress()) is None:
            return None
        probe = min(end.index, self._chain.last_index)
        same, first = 0, probe + 1
        while probe > same:
            own = await uninterrupted(partial(self._chain.header, probe))
            if await store.block_hash(probe) in {None, own.hash}:
                same = probe
            else:
                first = probe
            probe = (same + first) // 2
        if first > end.index:
            return None
        block = await stored_block(store, first)
        return divergence_at(block, end_index=end.index, end_hash=end.hash)
