"""Compares a running node's chain with PostgreSQL, and reports when another comparison is due.

Import this module lazily, because importing psycopg takes a sixth of a node's startup time.
"""

import time
from contextlib import aclosing
from typing import Final

from bitnexus.consensus.raft import Raft
from bitnexus.node.recovery.copies.compare import compare
from bitnexus.node.recovery.copies.copy import Comparison
from bitnexus.node.recovery.copies.postgres import PostgresCopy
from bitnexus.node.runtime.copies.checkpointer import Checkpointer
from bitnexus.storage.chain.store import ChainStore

RECHECK_S: Final = 2.0
"""The pause between two comparisons while the checkpointer of an unconfirmed node cannot run."""


class PostgresComparison:
    """The database of a checkpointer. Each comparison opens its own connection."""

    setting = "postgres_dsn"

    def __init__(self, dsn: str, checkpointer: Checkpointer, raft: Raft, chain: ChainStore) -> None:
        self._dsn = dsn
        self._checkpointer = checkpointer
        self._raft = raft
        self._chain = chain
        self._compared_state = self._state
        self._compared_s = time.monotonic()

    @property
    def may_have_changed(self) -> bool:
        """True if the last comparison ended at least `RECHECK_S` ago."""
        return time.monotonic() - self._compared_s >= RECHECK_S

    @property
    def may_diverge(self) -> bool:
        """True if the checkpointer has a new alarm, or finds the database ahead of this leader."""
        checkpointer, raft = self._checkpointer, self._raft
        is_ahead = raft.leadership and checkpointer.checkpointed_index > raft.log.last_index
        return bool(is_ahead or checkpointer.alarm) and self._state != self._compared_state

    async def compare(self) -> Comparison:
        """Compare the database with all saved blocks."""
        self._compared_state = self._state
        async with aclosing(PostgresCopy(self._dsn, self._chain.cluster_id)) as copy:
            found = await compare(copy, self._chain)
        self._compared_s = time.monotonic()
        self._checkpointer.note_comparison(found)
        return found

    @property
    def _state(self) -> tuple[int, int]:
        return self._checkpointer.checkpointed_index, self._checkpointer.errors
