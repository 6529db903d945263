"""Handles disk corruption that a read, the index process or the scrubber finds at run time.

A damaged block is quarantined and fetched from other members (`node.member.block_repair`), or from
PostgreSQL and the backup repository if no member has it. Every copy is verified by its hash.
Damaged derived rows are rewritten. A damaged index or LMDB page stops the node, which then restarts
and rebuilds the store. A chain that violates a consensus rule raises the CORRUPT alarm, because no
member has a better copy. All writes go through the loop's writer thread.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from bitnexus.consensus.alarms import Alarm
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.fetching import BlockFetcher
from bitnexus.node.recovery.copies.copy import configured_copies
from bitnexus.node.recovery.copies.repair import COPY_NAMES, read_copies
from bitnexus.node.runtime.loop import MemberLoop
from bitnexus.node.system.aio.futures import uninterrupted
from bitnexus.node.system.files.damaged_blocks import MAX_BLOCKS, save_damaged
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.derived import Row
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import (
    ChainDamage,
    ChainInvariantError,
    DamagedBlockError,
    DamagedStoreError,
    IndexMismatchError,
)

ARCHIVE_PAUSE_S: Final = 1.0
"""How often to check for damaged blocks that must be fetched from the copies."""
ARCHIVE_RETRY_S: Final = 15.0
"""The delay before the copies are asked for the same block again."""

_log = get_logger("repairs")


class DamageHandler:
    """Routes each report of damage in the node's files to the matching repair."""

    def __init__(
        self, chain: ChainStore, *, config: NodeConfig, on_fatal: Callable[[BaseException], None]
    ) -> None:
        """`config` locates the optional copies. `on_fatal` is called if a store needs a rebuild."""
        self.rows_repaired = 0
        self._chain = chain
        self._config = config
        self._on_fatal = on_fatal
        self._is_closed = False
        self._early: set[int] = set()
        self._mistaken: ChainInvariantError | None = None
        self._loop: MemberLoop | None = None
        self._fetching: BlockFetcher | None = None

    def attach(self, loop: MemberLoop, fetching: BlockFetcher) -> None:
        """Start repairing through `loop`, beginning with the damage found during startup."""
        self._loop, self._fetching = loop, fetching
        for index in self.take_early():
            fetching.block_repair.note(index, "found during startup")
        if self._mistaken is not None:
            loop.distrust(self._mistaken)

    def take_early(self) -> set[int]:
        """Return and clear the indexes of the damaged blocks found before `attach`."""
        early, self._early = self._early, set()
        return early

    def report(self, damage: ChainDamage) -> None:
        """Handle damage that a read of the chain has found, in this process or in a child."""
        if self._is_closed:
            return
        try:
            if damage.block is None:
                self._on_fatal(DamagedStoreError(self._chain.path, damage.what))
            else:
                self.fault(DamagedBlockError(damage.block, damage.what))
        except DamagedStoreError as error:  # the lookup of the block's hash has failed too
            self._on_fatal(error)

    def close(self) -> None:
        """Ignore the reports that are still queued. Call this before closing the chain."""
        self._is_closed = True

    def fault(self, error: DamagedBlockError | IndexMismatchError | ChainInvariantError) -> None:
        """Handle a damaged block, a damaged index or a chain that violates a consensus rule."""
        if isinstance(error, IndexMismatchError):
            self._on_fatal(error)
        elif isinstance(error, ChainInvariantError):
            self._mistaken = error
            if self._loop is not None:
                self._loop.distrust(error)
        elif self._loop is not None:
            self._note(self._loop, error)
        else:
            self._early.add(error.index)

    def rows(self, rows: Sequence[Row]) -> None:
        """Overwrite damaged derived rows with the given correct rows."""
        if self._loop is None:
            return
        named = [f"{row.database} {row.key.hex()}" for row in rows]
        _log.warning("derived_rows_repaired", rows=named)
        self.rows_repaired += len(rows)
        self._loop.write(partial(self._chain.derived.repair, rows))

    def _note(self, loop: MemberLoop, error: DamagedBlockError) -> None:
        """Start repairing a block. If the hash lookup would be slow, run it on a thread."""
        if self._chain.is_hash_near(error.index):
            loop.damaged(error)
            return
        in_thread = asyncio.get_running_loop().run_in_executor
        found = in_thread(None, self._chain.expected_hash, error.index)
        found.add_done_callback(lambda _done: loop.damaged(error))

    @property
    def alarm(self) -> Alarm | None:
        """The alarm for damaged blocks, or None."""
        if self._fetching is None:
            return None
        names = sorted(member.name for member in self._fetching.peers.values())
        configured = configured_copies(self._config)
        names += [name for setting, name in COPY_NAMES.items() if setting in configured]
        return self._fetching.block_repair.alarm(names)

    async def save_indexes(self) -> NoReturn:
        """Save the indexes of the damaged blocks for `node recover`. Runs until cancelled."""
        assert self._fetching is not None, "`attach` must be called first"
        saved: list[int] = []
        while True:
            await asyncio.sleep(ARCHIVE_PAUSE_S)
            damaged = self._fetching.block_repair.damaged[:MAX_BLOCKS]
            if damaged and damaged != saved:
                with suppress(OSError):  # the next check retries
                    await uninterrupted(partial(save_damaged, self._config.data_dir, damaged))
                    saved = damaged

    async def ask_archive(self) -> NoReturn:
        """Fetch damaged blocks from the copies if no member has them. Runs until cancelled."""
        assert self._fetching is not None, "`attach` must be called first"
        not_there: dict[int, float] = {}
        clock = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(ARCHIVE_PAUSE_S)
            missed = self._fetching.block_repair.missed
            wanted = [one for one in missed if not_there.get(one, 0.0) <= clock.time()]
            if wanted:
                not_there.update(dict.fromkeys(wanted, clock.time() + ARCHIVE_RETRY_S))
                assert self._loop is not None, "`attach` must be called first"
                await read_copies(self._config, self._chain.cluster_id, wanted, self._loop.offer)
