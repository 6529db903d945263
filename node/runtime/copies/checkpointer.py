"""Copies a node's committed blocks to PostgreSQL, and resumes after database outages.

Every node may run a checkpointer for the same database. A node that has committed blocks missing
from PostgreSQL copies them, holding the writer lock during each SQL transaction. The other nodes
stand by while the copy advances. A partitioned member has nothing new to copy, so it cannot block
the others. They terminate the session of a node that freezes while it holds the lock. The
checkpointer is not on the commit path.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random
from typing import NoReturn, Protocol

import psycopg

from bitnexus.consensus.alarms import Alarm
from bitnexus.consensus.block import Block
from bitnexus.node.recovery.copies.copy import Ahead, Comparison, Contained, Unreadable
from bitnexus.node.system.log import get_logger
from bitnexus.storage.errors import DamagedBlockError, StorageError
from bitnexus.storage.postgres.checkpoint import (
    BlockReader,
    CheckpointLockedError,
    CheckpointMismatchError,
    CheckpointMovedError,
    CheckpointStore,
)
from bitnexus.storage.postgres.frozen_writer import FrozenWriterWatch
from bitnexus.storage.postgres.lost_rows import STATE_TABLES, find_emptied_table

BATCH_BYTES = 16 << 20
BATCH_ROWS = 50_000
"""The limits of one SQL transaction, which always copies at least one whole block.

A full batch takes about 0.5 s. With batches a quarter of this size, 20 % of the time was spent
waiting between them.
"""
GATHER_S = 0.1
"""How long to collect blocks for one SQL transaction, because each commit costs an fsync."""
STAND_BY_S = 1.0
"""How often a standby checks that another node is still copying."""
FIRST_RETRY_S = 0.1
LAST_RETRY_S = 2.0
"""The maximum backoff between attempts to reconnect."""
ALARM_RETRY_S = 30.0
"""The retry interval while an alarm is active."""
TABLE_CHECK_S = 5.0
"""How often to check that no table was emptied."""
RATE_S = 10.0
"""The averaging window of `rows_per_second`."""


_log = get_logger("checkpointer")


class CheckpointSource(BlockReader, Protocol):
    """The committed blocks of a node."""

    @property
    def commit_index(self) -> int:
        """The index of the last committed block."""
        ...

    async def wait_committed(self, beyond: int) -> int:
        """Wait until the commit index exceeds `beyond`, and return it."""
        ...


class Checkpointer:
    """Copies the blocks of `source` to the database at `dsn`.

    `sleep` and `random` control the retry backoff. The public attributes report progress and
    errors.
    """

    def __init__(
        self,
        dsn: str,
        source: CheckpointSource,
        *,
        cluster_id: bytes,
        random: Random,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.checkpointed_index = -1
        """The last block known to be in the database, copied by any node; -1 if there is none."""
        self.rows = 0
        """The number of transactions that this checkpointer has copied."""
        self.is_writer = False
        """True while this checkpointer is copying instead of standing by."""
        self.errors = 0
        self.last_error: str | None = None
        """The last error, cleared by the next success."""
        self.alarm: Alarm | None = None
        """An error that needs an operator, such as unexpected database contents."""
        self.table_alarm: Alarm | None = None
        """The alarm for an emptied table. The copy continues, because a recovery can use it."""
        self._table_check_s = 0.0
        self._dsn = dsn
        self._source = source
        self._cluster_id = cluster_id
        self._random = random
        self._sleep = sleep
        self._now = now
        self._copied: deque[tuple[float, int]] = deque()
        self._failures = 0
        self._has_started = False

    @property
    def lag(self) -> int:
        """The number of committed blocks that are not known to be in the database."""
        return max(0, self._source.commit_index - self.checkpointed_index)

    @property
    def rows_per_second(self) -> int:
        """The number of transactions copied per second, averaged over `RATE_S`."""
        self._forget_copied()
        return round(sum(rows for _, rows in self._copied) / RATE_S)

    def note_comparison(self, found: Comparison) -> None:
        """Report the result of another connection to the database, unless `run` has started."""
        if self._has_started:
            return
        self.last_error = None
        if isinstance(found, Unreadable):
            self._note_error(found.reason)
        elif isinstance(found, Contained | Ahead):
            self.checkpointed_index = found.end.index

    async def run(self) -> NoReturn:
        """Copy blocks until cancelled, retrying after database and storage errors."""
        self._has_started, self.last_error = True, None
        while True:
            try:
                store = await CheckpointStore.connect(self._dsn, cluster_id=self._cluster_id)
                async with store:
                    await self._follow(store)
            except (psycopg.OperationalError, psycopg.InterfaceError) as error:
                await self._back_off("postgres_unavailable", error)
            except DamagedBlockError as error:  # the node repairs the block and raises the alarm
                await self._back_off("checkpoint_waits_for_repair", error)
            except (StorageError, psycopg.Error) as error:
                await self._wait_for_repair(error)

    async def _follow(self, store: CheckpointStore) -> NoReturn:
        """Copy blocks over one connection until it breaks."""
        writer = FrozenWriterWatch(store.connection)
        await self._read_progress(store)
        while True:
            if self.lag == 0:
                last_index = self._source.commit_index
                await self._compare(store, last_index)
                self._note_success()
                await self._source.wait_committed(last_index)
                if self.lag == 0:  # another node has copied further
                    await self._sleep(STAND_BY_S)
                await self._read_progress(store)
            else:
                try:
                    await self._copy_all(store)
                except CheckpointLockedError, CheckpointMovedError:
                    if pid := await writer.terminate_if_frozen(self._now()):
                        _log.warning("checkpoint_writer_terminated", backend_pid=pid)
                    await self._stand_by(store)

    async def _stand_by(self, store: CheckpointStore) -> None:
        """Wait while another node copies, until the copy is complete or stops advancing."""
        before = None
        while self.lag > 0 and self.checkpointed_index != before:
            before = self.checkpointed_index
            await self._sleep(STAND_BY_S)
            await self._read_progress(store)

    async def _copy_all(self, store: CheckpointStore) -> None:
        """Copy blocks until the database has caught up.

        Raises CheckpointLockedError or CheckpointMovedError if another node is writing.
        """
        try:
            is_reported = store.views_error is not None
            await store.ensure_schema()
            if store.views_error is not None and not is_reported:
                _log.warning("checkpoint_views_outdated", detail=str(store.views_error))
            self.is_writer = True
            await self._read_progress(store)
            while self.lag > 0:
                commit_index = self._source.commit_index
                first = self.checkpointed_index + 1
                batch = _first_rows(await self._source.committed_blocks(first, BATCH_BYTES))
                await store.append(batch)
                self._note_copied(batch)
                await self._check_tables(store)
                if self.checkpointed_index >= commit_index:
                    await self._sleep(GATHER_S)
        finally:
            self.is_writer = False

    async def _read_progress(self, store: CheckpointStore) -> None:
        """Read the index of the last block in the database."""
        progress = await store.progress()
        self.checkpointed_index = -1 if progress is None else progress.index
        await self._check_tables(store)

    async def _check_tables(self, store: CheckpointStore) -> None:
        """Raise or clear the alarm for an emptied table, if that check is due."""
        if self._now() >= self._table_check_s:
            self._table_check_s = self._now() + TABLE_CHECK_S
            with suppress(psycopg.errors.LockNotAvailable):  # the next check tries again
                table = await find_emptied_table(store.connection)
                self.table_alarm = None if table is None else _emptied_table_alarm(table)

    async def _compare(self, store: CheckpointStore, last_index: int) -> None:
        """Raise CheckpointMismatchError if the database has a different block at `last_index`.

        The database can be ahead because other nodes copied blocks that this node has not committed
        yet, or because a forced recovery discarded them. If it is behind, the next append compares
        the hashes.
        """
        blocks = await self._source.committed_blocks(last_index, 1)
        if (stored := await store.block_hash(last_index)) is None:
            raise CheckpointMismatchError(last_index, _emptied_table_alarm("blocks").text)
        if stored != blocks[0].hash:
            raise CheckpointMismatchError(self.checkpointed_index, "the chains have diverged")

    def _note_copied(self, blocks: Sequence[Block]) -> None:
        self.checkpointed_index = blocks[-1].index
        rows = sum(len(block.transactions) for block in blocks)
        self.rows += rows
        self._copied.append((self._now(), rows))
        self._forget_copied()
        self._note_success()

    def _forget_copied(self) -> None:
        """Drop the samples that are older than `RATE_S`."""
        oldest = self._now() - RATE_S
        while self._copied and self._copied[0][0] < oldest:
            self._copied.popleft()

    def _note_success(self) -> None:
        if self.last_error is not None:
            _log.info("checkpoints_resumed", index=self.checkpointed_index)
        self.last_error = self.alarm = None
        self._failures = 0

    def _note_error(self, text: str) -> None:
        self.errors += 1
        self.last_error = text

    async def _back_off(self, event: str, error: Exception) -> None:
        """Record a transient error and sleep with exponential backoff and jitter."""
        if self.last_error is None:
            _log.warning(event, error=_one_line(error))
        self._note_error(_one_line(error))
        longest_s = min(FIRST_RETRY_S * 2**self._failures, LAST_RETRY_S)
        self._failures += longest_s < LAST_RETRY_S
        await self._sleep(longest_s * self._random.uniform(0.5, 1.0))

    async def _wait_for_repair(self, error: Exception) -> None:
        """Raise an alarm for an error that needs an operator, and sleep before the retry."""
        text = _one_line(error)
        if self.alarm != Alarm(text):
            _log.error("checkpoint_alarm", error=text)
        self._note_error(text)
        self.alarm = Alarm(text)
        await self._sleep(ALARM_RETRY_S)


def _emptied_table_alarm(table: str) -> Alarm:
    remedy = (
        "DROP SCHEMA bitnexus CASCADE, so that the nodes copy the chain again. That statement also "
        "drops your grants and dependent views"
    )
    if table in STATE_TABLES:
        remedy = "SELECT bitnexus.rebuild_states()"
    return Alarm(
        f"the PostgreSQL table bitnexus.{table} has lost rows, so queries return wrong results. "
        f"As the owner of the tables, run {remedy} (docs/books/postgresql.md)"
    )


def _first_rows(blocks: Sequence[Block]) -> Sequence[Block]:
    """Return the leading blocks that fit into one SQL transaction, at least one."""
    rows = 0
    for count, block in enumerate(blocks):
        rows += len(block.transactions)
        if count > 0 and rows > BATCH_ROWS:
            return blocks[:count]
    return blocks


def _one_line(error: Exception) -> str:
    """Return the first line of an error message. psycopg's messages have several lines."""
    return str(error).partition("\n")[0] or type(error).__name__
