"""Saves the account cache from time to time and at shutdown, and loads it at startup.

The cache is copied in chunks of about a millisecond each, and a thread writes them, so the node
continues to apply blocks. Loading therefore replays every block since the copy began. The replay
also covers the blocks between the last snapshot and a crash.

The snapshot is derived data. If it cannot be saved or loaded, the node logs the reason and reads
its accounts from the chain (`node.member.books`).
"""

import asyncio
import errno
import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from bitnexus.consensus.accounts.table import AccountTable
from bitnexus.node.books.queries import Body
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.books import CacheContents, MemberBooks, scan_cost
from bitnexus.node.runtime.monitors.disk_space import RESUME_BYTES
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError, IndexMismatchError
from bitnexus.storage.index.account_snapshot import (
    SNAPSHOT_FILE,
    Coverage,
    InvalidSnapshotError,
    SnapshotWriter,
    read_snapshot,
    remove_snapshot,
)

_log = get_logger("accounts")

MIN_ACCOUNTS: Final = 1_000
"""A smaller cache is not saved, because the chain supplies it in a fraction of a second."""
MIN_INTERVAL: Final = 100_000
"""The least `scan_cost` between two periodic snapshots."""
MAX_REPLAYED_INTERVALS: Final = 4
"""A snapshot that needs a longer replay is discarded, so that it cannot delay the start."""
POLL_S: Final = 1.0


class AccountSnapshots:
    """Keeps the snapshot of one node's account cache."""

    def __init__(
        self,
        config: NodeConfig,
        books: MemberBooks,
        chain: ChainStore,
        *,
        secret: bytes,
        read_body: Callable[[int], Body],
        applied_index: Callable[[], int],
        indexed_index: Callable[[], int],
        is_suspect: Callable[[], bool],
    ) -> None:
        """`is_suspect` returns True if the cache may be wrong, which a restart must then repair."""
        self._path = config.index_dir / SNAPSHOT_FILE
        self._kept_free_bytes = config.reserve_bytes + RESUME_BYTES
        self._books = books
        self._chain = chain
        self._secret = secret
        self._read_body = read_body
        self._applied_index = applied_index
        self._indexed_index = indexed_index
        self._is_suspect = is_suspect
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="snapshot")
        self._saved_progress = 0
        """The value of `_progress` that the snapshot on disk reflects."""

    async def load(self) -> None:
        """Fill the cache from the snapshot, if it is valid. Call this before applying a block."""
        try:
            contents, replayed = await asyncio.to_thread(self._read, self._applied_index())
        except FileNotFoundError:
            return
        except (InvalidSnapshotError, OSError, DamagedBlockError, IndexMismatchError) as error:
            _log.warning("account_snapshot_discarded", reason=str(error))
            await asyncio.to_thread(remove_snapshot, self._path)
            return
        self._books.applied.restore(contents)
        self._saved_progress = self._progress - replayed
        _log.info("account_snapshot_loaded", accounts=_count(contents.tables))

    async def run(self) -> None:
        """Save a snapshot whenever the cache has changed enough. Runs until it is cancelled."""
        tried = self._saved_progress
        while True:
            await asyncio.sleep(POLL_S)
            cache = self._books.applied
            is_due = self._progress - tried >= _interval(cache.cache) and not cache.is_scanning
            if is_due or self._is_suspect():
                tried = self._progress
                await self._save(is_final=False)

    async def close(self, *, may_save: bool) -> None:
        """Save the last snapshot. Call this after the last block, and before closing the index.

        Unless it `may_save`, the previous snapshot stays, because the index will not catch up.
        """
        try:
            if (may_save and self._progress != self._saved_progress) or self._is_suspect():
                await self._save(is_final=True)
        finally:
            await asyncio.to_thread(self._thread.shutdown)

    @property
    def _progress(self) -> int:
        """Grows with each applied block, and with each account that the cache loads."""
        return self._books.applied_cost + _count(self._books.applied.cache)

    async def _save(self, *, is_final: bool) -> None:
        run = asyncio.get_running_loop().run_in_executor
        if self._is_suspect():
            await run(self._thread, remove_snapshot, self._path)
            return
        progress, first_index = self._progress, self._applied_index()
        tables, unscanned, older_through = self._books.applied.contents
        if _count(tables) < MIN_ACCOUNTS:
            return
        writer = SnapshotWriter(self._path, secret=self._secret, cluster_id=self._chain.cluster_id)
        try:
            await run(self._thread, self._check_space, sum(table.size_bytes for table in tables))
            for generation, table in enumerate(tables):
                for chunk in table.chunks():
                    await run(self._thread, writer.write, generation, chunk)
            last_index = self._applied_index()
            # After a crash, the node starts from the last indexed block. Closing indexes the rest.
            while not is_final and self._indexed_index() < last_index:  # noqa: ASYNC110 - another process
                await asyncio.sleep(POLL_S / 10)
            last_hash = (await run(self._thread, self._chain.tip, last_index)).hash
            coverage = Coverage(first_index, last_index, last_hash, unscanned, older_through)
            await run(self._thread, writer.finish, coverage)
        except (OSError, DamagedBlockError) as error:
            _log.warning("account_snapshot_not_saved", reason=str(error))
        else:
            self._saved_progress = progress
            _log.info("account_snapshot_saved", accounts=_count(tables), index=first_index)
        finally:
            self._thread.submit(writer.close)

    def _check_space(self, size_bytes: int) -> None:
        """Raise OSError if a snapshot could make the node refuse transactions."""
        needed = size_bytes + self._kept_free_bytes
        if (free := shutil.disk_usage(self._path.parent).free) < needed:
            raise OSError(errno.ENOSPC, f"{free:,} bytes are free, and {needed:,} are needed")

    def _read(self, applied_index: int) -> tuple[CacheContents, int]:
        """Return the cache as of `applied_index`, and the `scan_cost` of the replayed blocks."""
        tables, coverage = read_snapshot(
            self._path, secret=self._secret, cluster_id=self._chain.cluster_id
        )
        last_index = coverage.last_index
        if last_index > applied_index:
            detail = f"reflects block {last_index}, but the node starts from block {applied_index}"
            raise InvalidSnapshotError(f"the snapshot {detail}")
        if self._chain.tip(last_index).hash != coverage.last_hash:
            raise InvalidSnapshotError(f"block {last_index} of the chain has another hash")
        cost, max_cost = 0, MAX_REPLAYED_INTERVALS * _interval(tables)
        for index in range(coverage.first_index + 1, applied_index + 1):
            if cost + (applied_index - index) * scan_cost(0, 0) > max_cost:
                detail = f"of block {last_index} is too far behind block {applied_index}"
                raise InvalidSnapshotError(f"the snapshot {detail}")
            body = self._read_body(index)
            tables[0].put_results(body.transactions)
            cost += scan_cost(len(body.transactions), body.size_bytes)
        return CacheContents(tables, coverage.unscanned, coverage.older_through), cost


def _count(tables: Sequence[AccountTable]) -> int:
    return sum(map(len, tables))


def _interval(tables: Sequence[AccountTable]) -> int:
    """Return the `scan_cost` between snapshots. Saving thus takes a fixed share of the time."""
    return max(MIN_INTERVAL, _count(tables) // 2)
