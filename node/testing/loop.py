"""Runs the only member of a cluster synchronously, without timers, threads or a disk.

Each input runs the replica until it has no work left, so a write is applied and indexed before its
call returns. The monotonic clock is virtual and jumps over every pause of the replica.
"""

from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.member.replica import Replica
from bitnexus.node.system.aio.futures import Waiters
from bitnexus.node.testing.clock import LedgerClock
from bitnexus.node.testing.stores import MemoryIndex
from bitnexus.storage.chain.memory import MemoryChain


class MemoryLoop:
    """Replaces `MemberLoop`, the writer thread and the index process."""

    is_overloaded = False

    def __init__(self, replica: Replica, chain: MemoryChain, index: MemoryIndex) -> None:
        """`index` must be empty."""
        self.clock = LedgerClock()
        self.applied_index = -1
        """The index of the newest block that is applied and indexed."""
        self._replica = replica
        self._chain = chain
        self._index = index
        self._now_us = 0
        self._applied_waiters = Waiters()

    def wall_us(self) -> int:
        """Return the Unix time for blocks."""
        return self.clock.now_us()

    def submit(self, submission: Submission) -> None:
        """Expire the holds that are due, and then decide and apply a client's transactions."""
        self.run()
        self._replica.submit(submission)
        self.run()

    def damaged(self, error: Exception) -> None:
        """Do nothing, because a chain in memory has no copy to repair it from."""

    async def wait_applied(self, beyond: int) -> int:
        """Wait until the applied index exceeds `beyond`, and return it."""
        while self.applied_index <= beyond:
            await self._applied_waiters.wait()
        return self.applied_index

    def run(self) -> None:
        """Pump the replica until it has nothing to seal, save or apply."""
        replica = self._replica
        while True:
            replica.tick(self._now_us, self.wall_us())
            effects = replica.pump()
            if (save := effects.save) is not None:
                self._chain.save(
                    hard_state=save.hard_state, truncate_from=save.truncate_from, blocks=save.blocks
                )
                replica.saved(save)
            for retry in effects.recorded:
                retry.settle(self._chain.block(retry.place.index))
            if self.applied_index < replica.applied_index:
                self._index_applied()
            elif save is None and not effects.more:
                if replica.seal_us == NEVER_US:
                    return
                self._now_us = max(self._now_us, replica.seal_us)

    def _index_applied(self) -> None:
        while self.applied_index < self._replica.applied_index:
            self.applied_index += 1
            self._index.append(self._chain.block(self.applied_index))
        while not self._replica.flushed(self.applied_index):
            pass
        self._applied_waiters.release()
