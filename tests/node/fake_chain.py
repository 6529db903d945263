"""The chain of the in-memory ledger, for proofs and event streams.

The history tree is recomputed from all leaves for each query.
"""

import asyncio

from bitnexus.consensus.block import encode_transaction, tip_after
from bitnexus.consensus.membership.changes import is_membership_change
from bitnexus.consensus.merkle import consistency_proof, inclusion_proof, leaf_hash
from bitnexus.storage.errors import DamagedBlockError


class FakeChain:
    """Implements `Chain` for `node.proofs.make`, and `AppliedBlocks` for event streams.

    `held` provides `blocks` and the set of `damaged` indexes.
    """

    def __init__(self, held):
        self._held = held
        self.news = asyncio.Event()
        self.reads = []
        """The first index of each page that was read."""

    def block(self, index):
        """A block, unless the test has damaged it."""
        if index in self._held.damaged:
            raise DamagedBlockError(index, "another hash")
        return self._held.blocks[index]

    def tip(self, index):
        tip = None
        for block in self._held.blocks[: index + 1]:
            tip = tip_after(tip, block)
        assert tip is not None
        return tip

    def change_indexes(self):
        return [block.index for block in self._held.blocks if is_membership_change(block)]

    def history_inclusion(self, index, size):
        return inclusion_proof(self._leaves(size), index)

    def history_consistency(self, old_size, new_size):
        return consistency_proof(self._leaves(new_size), old_size)

    @property
    def commit_index(self):
        """The last block."""
        return len(self._held.blocks) - 1

    async def wait_committed(self, beyond):
        """Wait until a block after `beyond` is sealed."""
        while self.commit_index <= beyond:
            self.news.clear()
            await self.news.wait()
        return self.commit_index

    async def committed_blocks(self, first, max_bytes, *, check_signatures=True):
        """Return up to three blocks regardless of size, stopping before a damaged block."""
        self.reads.append(first)
        blocks = [self.block(first)]
        for index in range(first + 1, min(first + 2, self.commit_index) + 1):
            if index in self._held.damaged:
                break
            blocks.append(self.block(index))
        return blocks

    def _leaves(self, size):
        return [leaf_hash(block.hash) for block in self._held.blocks[:size]]


def raw_of(number):
    """The bytes of one of the test's transactions."""
    return encode_transaction(
        transaction_id=bytes([number]) * 16, user_id="alice", kind="note", payload={"n": number}
    )
