"""Copies a node's committed blocks to PostgreSQL, however often the database goes away.

Every node of a cluster may run a checkpointer for the same database. One that has committed blocks
which PostgreSQL lacks copies them, under the writers' lock for each SQL transaction; the others
stand by for as long as the copy grows. A member that is cut off from the rest has nothing new to
copy, so it cannot keep the others from copying. Nothing here is on the commit path: it reads
committed blocks and waits for more. Relies on `storage.postgres.checkpoint`; the node lends it its
blocks as a `CheckpointSource`.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import TYPE_CHECKING, NoReturn, Protocol

import psycopg
import structlog

from bitnexus.storage.errors import DamagedBlockError, StorageError
from bitnexus.storage.postgres.checkpoint import (
    BlockReader,
    CheckpointLockedError,
    CheckpointMismatchError,
    CheckpointMovedError,
    CheckpointStore,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from random import Random

    from bitnexus.consensus.block import Block

BATCH_BYTES = 16 << 20
BATCH_ROWS = 50_000
"""One SQL transaction copies no more than either, but always a whole block.

Half a second of work: with a quarter of it, a fifth of the time went into waiting between them.
"""
GATHER_S = 0.1
"""How long blocks may gather for the next SQL transaction, each of which costs an fsync."""
STAND_BY_S = 1.0
"""How often to look whether the node that copies still does."""
FIRST_RETRY_S = 0.1
LAST_RETRY_S = 2.0
"""The longest wait before the next try to reach a database that is away."""
ALARM_RETRY_S = 30.0
"""How often to look whether somebody has repaired what the alarm tells of."""
RATE_S = 10.0
"""The rate of rows is a mean over so long."""


_log = structlog.get_logger("checkpointer")


class CheckpointSource(BlockReader, Protocol):
    """The committed blocks of a node."""

    @property
    def commit_index(self) -> int:
        """The index of the last committed block."""
        ...

    async def wait_committed(self, beyond: int) -> int:
        """Wait until a block with an index above `beyond` is committed; return the commit index."""
        ...


class Checkpointer:
    """Copies the blocks of `source` to the database `dsn` while `run` runs.

    `sleep` and `random` set the pace of its retries. What it has done and what keeps it from doing
    more stands in the attributes.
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
        """The last block known to be in the database, whoever copied it; -1 for none."""
        self.rows = 0
        """How many transactions this checkpointer has copied."""
        self.is_writer = False
        """Whether it is copying, and does not stand by."""
        self.errors = 0
        """How often something went wrong."""
        self.last_error: str | None = None
        """What went wrong last, until something goes well again."""
        self.alarm: str | None = None
        """What needs a person: the database is not what it should be, and is left as it is."""
        self._dsn = dsn
        self._source = source
        self._cluster_id = cluster_id
        self._random = random
        self._sleep = sleep
        self._now = now
        self._copied: deque[tuple[float, int]] = deque()
        self._failures = 0

    @property
    def lag(self) -> int:
        """How many committed blocks are not known to be in the database."""
        return max(0, self._source.commit_index - self.checkpointed_index)

    @property
    def rows_per_second(self) -> int:
        """How many transactions it copies a second, as a mean over the last RATE_S."""
        self._forget_copied()
        return round(sum(rows for _, rows in self._copied) / RATE_S)

    async def run(self) -> NoReturn:
        """Copy until cancelled. A database that is away is waited for; nothing is raised."""
        while True:
            try:
                store = await CheckpointStore.connect(self._dsn, cluster_id=self._cluster_id)
                async with store:
                    await self._follow(store)
            except (psycopg.OperationalError, psycopg.InterfaceError) as error:
                await self._wait_to_pass("postgres_unavailable", error)
            except DamagedBlockError as error:  # the node repairs it, and raises its own alarm
                await self._wait_to_pass("checkpoint_waits_for_repair", error)
            except (StorageError, psycopg.Error) as error:
                await self._wait_for_repair(error)

    async def _follow(self, store: CheckpointStore) -> NoReturn:
        """Copy over one connection until it breaks."""
        await self._look(store)
        while True:
            if self.lag == 0:
                last_index = self._source.commit_index
                await self._compare(store, last_index)
                self._note_success()
                await self._source.wait_committed(last_index)
                if self.lag == 0:  # the database is ahead: others copy
                    await self._sleep(STAND_BY_S)
                await self._look(store)
            else:
                try:
                    await self._copy_all(store)
                except (CheckpointLockedError, CheckpointMovedError):
                    await self._stand_by(store)

    async def _stand_by(self, store: CheckpointStore) -> None:
        """Wait while another node copies: until nothing is left, or the copy has stopped."""
        before = None
        while self.lag > 0 and self.checkpointed_index != before:
            before = self.checkpointed_index
            await self._sleep(STAND_BY_S)
            await self._look(store)

    async def _copy_all(self, store: CheckpointStore) -> None:
        """Copy until nothing is left.

        Raises CheckpointLockedError and CheckpointMovedError where another writer turns up.
        """
        try:
            await store.ensure_schema()
            self.is_writer = True
            await self._look(store)
            while self.lag > 0:
                commit_index = self._source.commit_index
                first = self.checkpointed_index + 1
                batch = _first_rows(await self._source.committed_blocks(first, BATCH_BYTES))
                await store.append(batch)
                self._note_copied(batch)
                if self.checkpointed_index >= commit_index:
                    await self._sleep(GATHER_S)
        finally:
            self.is_writer = False

    async def _look(self, store: CheckpointStore) -> None:
        """Read how far the database is."""
        progress = await store.progress()
        self.checkpointed_index = -1 if progress is None else progress.index

    async def _compare(self, store: CheckpointStore, last_index: int) -> None:
        """Raise CheckpointMismatchError where the database has another block than our last one.

        If it is ahead, others may have copied what we have yet to commit, or a recovery gave up
        what it holds. If it is behind, the next append compares.
        """
        blocks = await self._source.committed_blocks(last_index, 1)
        if await store.block_hash(last_index) != blocks[0].hash:
            raise CheckpointMismatchError(self.checkpointed_index, "it is on another branch")

    def _note_copied(self, blocks: Sequence[Block]) -> None:
        """Count what has just become durable."""
        self.checkpointed_index = blocks[-1].index
        rows = sum(len(block.transactions) for block in blocks)
        self.rows += rows
        self._copied.append((self._now(), rows))
        self._forget_copied()
        self._note_success()

    def _forget_copied(self) -> None:
        """Keep of what was copied no more than the rate is a mean of."""
        oldest = self._now() - RATE_S
        while self._copied and self._copied[0][0] < oldest:
            self._copied.popleft()

    def _note_success(self) -> None:
        """Forget the errors before."""
        if self.last_error is not None:
            _log.info("checkpoints_resumed", index=self.checkpointed_index)
        self.last_error = self.alarm = None
        self._failures = 0

    def _note_error(self, text: str) -> None:
        """Remember what went wrong."""
        self.errors += 1
        self.last_error = text

    async def _wait_to_pass(self, event: str, error: Exception) -> None:
        """Wait before the next try: longer each time, and never in step with other nodes."""
        if self.last_error is None:
            _log.warning(event, error=_one_line(error))
        self._note_error(_one_line(error))
        longest_s = min(FIRST_RETRY_S * 2**self._failures, LAST_RETRY_S)
        self._failures += longest_s < LAST_RETRY_S
        await self._sleep(longest_s * self._random.uniform(0.5, 1.0))

    async def _wait_for_repair(self, error: Exception) -> None:
        """Raise the alarm, once, and look again after a while."""
        text = _one_line(error)
        if self.alarm != text:
            _log.error("checkpoint_alarm", error=text)
        self._note_error(text)
        self.alarm = text
        await self._sleep(ALARM_RETRY_S)


def _first_rows(blocks: Sequence[Block]) -> Sequence[Block]:
    """Return as many of the blocks as one SQL transaction may copy: at least one."""
    rows = 0
    for count, block in enumerate(blocks):
        rows += len(block.transactions)
        if count > 0 and rows > BATCH_ROWS:
            return blocks[:count]
    return blocks


def _one_line(error: Exception) -> str:
    """Return an error's first line; psycopg's have several."""
    return str(error).partition("\n")[0] or type(error).__name__
