"""The chain of the ledger in memory, as far as proofs and streams of blocks read it.

Its history tree is computed from all leaves anew for each question. Relies on the core alone.
"""

import asyncio

from bitnexus.consensus.block import tip_after
from bitnexus.consensus.membership.changes import is_membership_change
from bitnexus.consensus.merkle import consistency_proof, inclusion_proof, leaf_hash
from bitnexus.storage.errors import DamagedBlockError


class FakeChain:
    """What `node.proofs.make` asks of a `Chain`, and streams of events of `AppliedBlocks`.

    `held` has the `blocks`, and knows which are `damaged`.
    """

    def __init__(self, held):
        self._held = held
        self.news = asyncio.Event()
        self.reads = []
        """Where each page that was read began."""

    def block(self, index):
        """A block, unless the test has damaged it."""
        if index in self._held.damaged:
            raise DamagedBlockError(index, "another hash")
        return self._held.blocks[index]

    def tip(self, index):
        """Walk the chain."""
        tip = None
        for block in self._held.blocks[: index + 1]:
            tip = tip_after(tip, block)
        assert tip is not None
        return tip

    def change_indexes(self):
        """Look at every block."""
        return [block.index for block in self._held.blocks if is_membership_change(block)]

    def history_inclusion(self, index, size):
        """Over all leaves."""
        return inclusion_proof(self._leaves(size), index)

    def history_consistency(self, old_size, new_size):
        """Over all leaves."""
        return consistency_proof(self._leaves(new_size), old_size)

    @property
    def commit_index(self):
        """The last block."""
        return len(self._held.blocks) - 1

    async def wait_committed(self, beyond):
        """Wait for the next seal, where there is no such block."""
        while self.commit_index <= beyond:
            self.news.clear()
            await self.news.wait()
        return self.commit_index

    async def committed_blocks(self, first, max_bytes):
        """Three blocks at a time, whatever their size, but none from a damaged one on."""
        self.reads.append(first)
        blocks = [self.block(first)]
        for index in range(first + 1, min(first + 2, self.commit_index) + 1):
            if index in self._held.damaged:
                break
            blocks.append(self.block(index))
        return blocks

    def _leaves(self, size):
        return [leaf_hash(block.hash) for block in self._held.blocks[:size]]
