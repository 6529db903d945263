"""Reads the committed blocks that PostgreSQL holds beyond the end of a chain.

`bitnexus verify` checks such blocks too, because their rows affect the views.
"""

from collections.abc import Sequence

from bitnexus.cluster.offline.chain_auditor import ChainAuditor
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.cluster.offline.tail import check_next
from bitnexus.consensus.block import Block
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.compare import SavedBlocks
from bitnexus.storage.postgres.read import StoredBlockError, stored_block


class ExtendedChain:
    """A sequential `BlockReader` of a chain, and then of the signed blocks that PostgreSQL adds."""

    def __init__(self, chain: ChainStore, store: CheckpointStore) -> None:
        self._saved, self._store = SavedBlocks(chain), store
        self._auditor = ChainAuditor.deferring(chain)
        self.last_saved = self._auditor.next_index - 1
        self.saved_transactions = 0
        """The number of transactions that were read from the chain."""

    async def committed_blocks(self, first: int, max_bytes: int) -> Sequence[Block]:
        """Return the next blocks. Raises ChainRefusedError for an invalid block of PostgreSQL."""
        if first > self.last_saved:
            try:
                block = await stored_block(self._store, self._auditor.next_index)
            except StoredBlockError as error:
                raise ChainRefusedError(error.index, error.what) from error
            check_next(self._auditor, block)
            return [block]
        blocks = await self._saved.committed_blocks(first, max_bytes)
        blocks = blocks[: self.last_saved + 1 - first]
        self.saved_transactions += sum(len(block.transactions) for block in blocks)
        return blocks
