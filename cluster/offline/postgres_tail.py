"""Finds the committed blocks that PostgreSQL holds beyond the end of a chain.

A forced recovery discards every block that the recovering node lacks. PostgreSQL may hold the last
copy of such blocks, so recovery verifies them and appends them first. The blocks are staged in a
spool file, so the chain changes only after every block is verified and every other check has
passed. `bitnexus verify` checks such blocks too, because their rows affect the views.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import IO, TYPE_CHECKING, Final

from bitnexus.cluster.offline.chain_auditor import ChainAuditor
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.consensus.block import decode_block
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.sealers import is_signed
from bitnexus.storage.postgres.checkpoint import CheckpointMismatchError, CheckpointStore
from bitnexus.storage.postgres.compare import SavedBlocks
from bitnexus.storage.postgres.read import StoredBlockError, stored_block

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.storage.chain.contract import Chain
    from bitnexus.storage.chain.store import ChainStore

_LENGTH_BYTES: Final = 4
_SAVE_BYTES: Final = 8 << 20


@dataclass(frozen=True, slots=True)
class PostgresTail:
    """The verified blocks that follow a chain's last block."""

    blocks: int = 0
    transactions: int = 0
    landmarks: tuple[Block, ...] = ()
    """The blocks that change the membership, and the last block."""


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
            return [await _next_block(self._store, self._auditor)]
        blocks = await self._saved.committed_blocks(first, max_bytes)
        blocks = blocks[: self.last_saved + 1 - first]
        self.saved_transactions += sum(len(block.transactions) for block in blocks)
        return blocks


def compare_with_postgres(dsn: str, chain: Chain) -> int:
    """Return the index of the last block in PostgreSQL, or -1 if it holds no block.

    Raises:
        CheckpointMismatchError: PostgreSQL and the chain differ at the last index that both have.
        CheckpointError, psycopg.Error: the database belongs to another cluster, or cannot be read.
    """

    async def compare() -> int:
        async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
            progress = await store.progress()
            if progress is None:
                return -1
            common = min(progress.index, chain.last_index)
            if await store.block_hash(common) != chain.header(common).hash:
                what = f"the database holds a diverged chain that ends at block {progress.index}"
                raise CheckpointMismatchError(common, what)
            return progress.index

    return asyncio.run(compare())


def read_tail(
    dsn: str, cluster_id: bytes, auditor: ChainAuditor, *, through: int, spool: IO[bytes]
) -> PostgresTail:
    """Verify the blocks that follow those `auditor` has checked, and write them to `spool`.

    Raises:
        ChainRefusedError: a block is missing or fails verification.
        psycopg.Error: the database cannot be read.
        OSError: `spool` cannot be written.
    """
    first, transactions_before = auditor.next_index, auditor.transactions
    landmarks: list[Block] = []

    async def read() -> None:
        async with await CheckpointStore.connect(dsn, cluster_id=cluster_id) as store:
            for index in range(first, through + 1):
                block = await _next_block(store, auditor)
                if index == through or auditor.change_at(index) is not None:
                    landmarks.append(block)
                raw = block.encode()
                spool.write(len(raw).to_bytes(_LENGTH_BYTES) + raw)

    asyncio.run(read())
    transactions = auditor.transactions - transactions_before
    return PostgresTail(through + 1 - first, transactions, tuple(landmarks))


async def _next_block(store: CheckpointStore, auditor: ChainAuditor) -> Block:
    """Read and verify the auditor's next block. Raises ChainRefusedError."""
    try:
        block = await stored_block(store, auditor.next_index)
    except StoredBlockError as error:
        raise ChainRefusedError(error.index, error.what) from error
    if (finding := auditor.check(block)) is not None:
        raise ChainRefusedError(finding.index, finding.what)
    if auditor.defers and not is_signed(block):  # no other copy could repair it later
        raise ChainRefusedError(block.index, "is not signed by its sealer")
    return block


def append_tail(chain: Chain, spool: IO[bytes]) -> None:
    """Append the blocks in `spool` to the chain as committed; raises StorageError."""
    for blocks in _batches(spool):
        last, held = blocks[-1], chain.hard_state
        vote = held.vote if held.term >= last.term else None
        state = HardState(max(held.term, last.term), vote, last.index)
        chain.save(hard_state=state, truncate_from=None, blocks=blocks)


def _batches(spool: IO[bytes]) -> Iterator[list[Block]]:
    spool.seek(0)
    batch: list[Block] = []
    batch_start = 0
    while length := spool.read(_LENGTH_BYTES):
        batch.append(decode_block(spool.read(int.from_bytes(length))))
        if spool.tell() - batch_start >= _SAVE_BYTES:
            yield batch
            batch, batch_start = [], spool.tell()
    if batch:
        yield batch
