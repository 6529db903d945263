"""Stops a node if its backup or PostgreSQL proves that the cluster has lost committed blocks.

A copy receives only committed blocks. A block that the node lacks is no proof yet, because the node
may be behind or a deposed leader. The monitor therefore starts a linearizable read after it has
found the block. When a majority has confirmed that read, a healthy node has applied every block
that was committed earlier. The node seals nothing in the meantime, which does not delay a healthy
cluster, because its current leader lacks no committed block.

A copy does not report a branch of valid, empty blocks, because the cluster has lost nothing then.

After a forced recovery, a copy can also have a branch of the old site. That branch halts the node
only if the recovery has marked the copy, and only until the node's first transaction. Otherwise it
raises SPLITBRAIN, because the old site may have stopped, and a halt would leave no site in service.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.node.peers.history_probe import SPLIT_BRAIN
from bitnexus.node.recovery.repository.divergence import has_transactions
from bitnexus.node.system.aio.futures import resolver, uninterrupted
from bitnexus.node.system.files.recovery_marker import marked_copies
from bitnexus.node.system.log import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from bitnexus.consensus.raft import Raft
    from bitnexus.node.recovery.repository.divergence import Divergence
    from bitnexus.node.runtime.loop import MemberLoop
    from bitnexus.storage.chain.store import ChainStore

POLL_S: Final = 1.0
READ_S: Final = {"backup_repository": 5.0, "postgres_dsn": 1.0}
"""How long sealing waits for a read of each copy. A backup run must first start a process."""
_MAX_READS: Final = 3
"""The reads per comparison. The second result can still predate the node's catch-up."""

_log = get_logger("node")


class ChainCopy(Protocol):
    """A store of committed blocks outside the cluster."""

    setting: str
    """The configuration key that locates the copy."""

    @property
    def may_diverge(self) -> bool:
        """True if another comparison is due."""
        ...

    async def find_divergence(self) -> Divergence | None:
        """Return the first block that the chain lacks, or None if no such block can be read."""
        ...


class RollbackMonitor:
    """Compares one node's chain with its copies. Use it from one asyncio loop only."""

    def __init__(self, loop: MemberLoop, raft: Raft, chain: ChainStore, data_dir: Path) -> None:
        self._loop = loop
        self._raft = raft
        self._chain = chain
        self._pausing: set[ChainCopy] = set()
        self._resumed = asyncio.Event()
        self.alarms: dict[str, str] = {}
        """The SPLITBRAIN alarm of each copy that has transactions of the old site."""
        self._marked = marked_copies(data_dir, self._recovered_at)
        """The copies that can halt this recovered node. Empty once a transaction is found."""
        if self._marked and has_transactions(chain, self._recovered_at + 1, chain.last_index):
            self._marked = ()

    @property
    def doubts_chain(self) -> bool:
        """True if the node has halted, or if a comparison that may halt it pauses sealing."""
        return bool(self._pausing) or self._raft.alarm is not None

    @property
    def doubts_recovery(self) -> bool:
        """True if this recovered node must neither stop the old site nor write to a copy."""
        return bool(self._marked) and self.doubts_chain

    @property
    def is_starting(self) -> bool:
        """True while the comparisons at the node's start pause sealing."""
        return bool(self._pausing) and not self._resumed.is_set()

    async def wait_compared(self) -> None:
        """Wait for a bounded time until the comparisons that pause sealing have ended."""
        if self._pausing:
            timeout_s = max(READ_S[copy.setting] for copy in self._pausing)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._resumed.wait(), timeout_s)

    async def run_writer(self, write: Callable[[], Awaitable[None]]) -> None:
        """Run the writer of a copy as soon as the recovery is not in doubt."""
        while self.doubts_recovery:  # noqa: ASYNC110 - it depends on several components
            await asyncio.sleep(POLL_S)
        await write()

    async def run(self, copy: ChainCopy) -> None:
        """Compare a copy now and whenever it may have diverged, until the node halts."""
        self._pause(copy, is_paused=self._raft.alarm is None)
        while self._raft.alarm is None:
            await self._compare(copy)
            self._pause(copy, is_paused=False)
            while not copy.may_diverge:  # noqa: ASYNC110 - it depends on several components
                await asyncio.sleep(POLL_S)

    async def _compare(self, copy: ChainCopy) -> None:
        """Halt the node if the cluster has lost a block of the copy.

        A node that was only behind compares again, unless it now has the copy's last block.
        """
        for _ in range(_MAX_READS):
            found = await self._read(copy)
            if found is not None and await self._is_of_old_site(found):
                await self._note_old_site(copy, found)
                return
            if found is None or not self._is_of_members(found):
                return
            await self._pause_and_confirm(copy)
            if await self._is_lost(found):
                is_fork = await self._has_transactions(found.index, self._chain.last_index)
                self._loop.halt(_fork_alarm(copy, found) if is_fork else _alarm(copy, found))
                return
            was_behind = await self._applied_hash(found.index) == found.hash
            if not was_behind or await self._applied_hash(found.end_index) == found.end_hash:
                return

    async def _read(self, copy: ChainCopy) -> Divergence | None:
        """Read a copy. If it is slow, resume sealing without its result."""
        resume = partial(self._pause, copy, is_paused=False)
        timer = asyncio.get_running_loop().call_later(READ_S[copy.setting], resume)
        try:
            return await copy.find_divergence()
        finally:
            timer.cancel()

    async def _pause_and_confirm(self, copy: ChainCopy) -> None:
        """Pause sealing, and wait for a linearizable read."""
        self._pause(copy, is_paused=True)
        confirmed: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._loop.read(resolver(confirmed))
        await confirmed

    @property
    def _recovered_at(self) -> int:
        return max((index for index, _, _ in self._raft.log.roster.recoveries), default=0)

    async def _is_of_old_site(self, found: Divergence) -> bool:
        """Return True if a member of its time sealed the block, and a recovery has dropped it."""
        roster, index, hash_at = self._raft.log.roster, found.index, self._chain.expected_hash
        return (
            0 < index <= self._recovered_at <= self._chain.last_index
            and found.sealer in roster.electors(index).union(roster.at(index - 1).keys)
            and await uninterrupted(partial(hash_at, index - 1)) == found.previous_hash
            and await uninterrupted(partial(hash_at, index)) not in {None, found.hash}
        )

    async def _note_old_site(self, copy: ChainCopy, found: Divergence) -> None:
        """Halt the node if it has not used its recovery yet. Otherwise raise SPLITBRAIN.

        A branch that an earlier recovery dropped halts nothing, because the cluster may have paid
        between the two recoveries.
        """
        log = self._raft.log
        dropped_at = min(index for index, _, _ in log.roster.recoveries if index >= found.index)
        if copy.setting in self._marked and dropped_at == self._recovered_at:
            await self._pause_and_confirm(copy)
            if not await self._has_transactions(self._recovered_at + 1, log.last_index):
                self._loop.halt(_outdated_recovery_alarm(copy, found, log.roster.incarnation))
                return
            self._marked = ()
        if copy.setting not in self.alarms:
            self.alarms[copy.setting] = _split_brain_alarm(copy, found)
            _log.error("other_history_in_copy", detail=self.alarms[copy.setting])

    def _is_of_members(self, found: Divergence) -> bool:
        """Return True if a current member sealed the block after the last recovery."""
        return (
            found.index > self._recovered_at and found.sealer in self._raft.log.roster.latest.keys
        )

    async def _is_lost(self, found: Divergence) -> bool:
        """Return True if the block continues an applied block, but is not applied itself."""
        return (
            self._is_of_members(found)
            and await self._applied_hash(found.index - 1) == found.previous_hash
            and await self._applied_hash(found.index) not in {None, found.hash}
        )

    async def _has_transactions(self, first: int, last: int) -> bool:
        return await uninterrupted(partial(has_transactions, self._chain, first, last))

    async def _applied_hash(self, index: int) -> bytes | None:
        """Return a block's hash, which is empty if it is not applied, and None if it is damaged."""
        if index > self._loop.applied_index:
            return b""
        return await uninterrupted(partial(self._chain.expected_hash, index))

    def _pause(self, copy: ChainCopy, *, is_paused: bool) -> None:
        self._pausing = self._pausing | {copy} if is_paused else self._pausing - {copy}
        self._loop.pause_sealing(is_paused=bool(self._pausing))
        if not self._pausing:
            self._resumed.set()


def _alarm(copy: ChainCopy, found: Divergence) -> str:
    return (
        f"ROLLEDBACK: the copy at {copy.setting} has the signed block {found.index} "
        f"({found.hash.hex()}), which this cluster has lost, and ends at block {found.end_index}. "
        "This node has recorded no transaction since, and accepts no writes. Stop all nodes. "
        "Unless another node has newer transactions, recover the cluster from that copy "
        "(docs/forced-recovery.md#a-rolled-back-cluster)"
    )


def _outdated_recovery_alarm(copy: ChainCopy, found: Divergence, incarnation: bytes) -> str:
    return (
        f"ROLLEDBACK: the recovery of this node lacks blocks {found.index} to {found.end_index} of "
        f"the copy at {copy.setting}, which another site has recorded. This node has recorded no "
        "transaction since, and accepts no writes. If the other site still accepts payments, keep "
        "that site, and shut this node down permanently. Otherwise stop all nodes of both sites, "
        f'add ignored_recoveries = ["{incarnation.hex()}"] to this node\'s node.toml, and repeat '
        "the recovery (docs/forced-recovery.md#an-outdated-recovery)"
    )


def _split_brain_alarm(copy: ChainCopy, found: Divergence) -> str:
    return (
        f"{SPLIT_BRAIN}: the copy at {copy.setting} has transactions of the old site, from block "
        f"{found.index} on, which this recovered cluster lacks. This node stays in service, and "
        "the old site may accept payments too. Shut down the old nodes. Keep the copy, set "
        f"{copy.setting} to an empty location, and restart this cluster's nodes. Then reconcile "
        "the old site's transactions (docs/forced-recovery.md#both-sites-have-paid)"
    )


def _fork_alarm(copy: ChainCopy, found: Divergence) -> str:
    return (
        f"ROLLEDBACK: the history has forked. The copy at {copy.setting} has the signed block "
        f"{found.index} ({found.hash.hex()}), which this cluster lacks, and ends at block "
        f"{found.end_index}. This cluster has recorded other transactions since, so discard "
        "neither branch. This node accepts no writes. Stop all nodes, and any clone that writes to "
        "that copy. Keep the copy, set backup_repository and postgres_dsn to empty locations if "
        "they are set, delete alarms/ROLLEDBACK in each data directory, and start the nodes. Then "
        "reconcile the copy's transactions (docs/forced-recovery.md#a-forked-history)"
    )
