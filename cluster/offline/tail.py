"""Collects the blocks that a forced recovery takes from the backup repository and from PostgreSQL.

The blocks are verified and staged in a spool file. The chain therefore changes only after every
copy has been compared and every other check has passed.
"""

from array import array
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import IO, Final

from bitnexus.cluster.offline.chain_auditor import ChainAuditor
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.consensus.block import HASH_BYTES, Block, decode_block
from bitnexus.consensus.membership.changes import change_kind, is_roster_change
from bitnexus.consensus.ready import HardState
from bitnexus.node.keys.chain_tokens import TokenRecord, records_in
from bitnexus.node.recovery.copies.copy import Span
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.chain.sealers import is_signed

_LENGTH_BYTES: Final = 4
_SAVE_BYTES: Final = 8 << 20


class Tail:
    """A chain and the verified blocks that will follow it. Methods may raise StorageError."""

    def __init__(self, chain: Chain, spool: IO[bytes], audit: Callable[[], ChainAuditor]) -> None:
        """`audit` returns an auditor at the chain's end. It is called for the first new block."""
        self.cluster_id = chain.cluster_id
        self.first_index = chain.last_index + 1
        self.tokens: list[TokenRecord] = []
        """The token records of the tail."""
        self._chain = chain
        self._spool = spool
        self._audit = audit
        self._hashes = bytearray()
        self._counts = array("L")
        self._changes: list[Block] = []
        self._last: list[Block] = []

    @cached_property
    def auditor(self) -> ChainAuditor:
        """The auditor that checks the next block."""
        return self._audit()

    @property
    def last_index(self) -> int:
        """The index of the last block of the tail, or of the chain if the tail is empty."""
        return self.first_index - 1 + len(self._counts)

    @property
    def landmarks(self) -> tuple[Block, ...]:
        """The tail's membership changes and format switches, and its last block."""
        return (*self._changes, *self._last)

    def hash_at(self, index: int) -> bytes:
        """Return the hash of a block of the chain or the tail."""
        if index < self.first_index:
            return self._chain.header(index).hash
        start = (index - self.first_index) * HASH_BYTES
        return bytes(self._hashes[start : start + HASH_BYTES])

    def span_from(self, first: int) -> Span:
        """Count the blocks of the chain and the tail from index `first` on.

        The chain's own recoveries do not count as transactions, because no client depends on them.
        """
        changes = (self._chain.block(at) for at in self._chain.change_indexes() if at >= first)
        recoveries = sum(
            kind is not None and kind.is_recovery for kind in map(change_kind, changes)
        )
        headers = map(self._chain.header, range(first, self.first_index))
        saved = sum(stored.header.transaction_count for stored in headers)
        spooled = sum(self._counts[max(0, first - self.first_index) :])
        return Span(self.last_index + 1 - first, saved - recoveries + spooled)

    def add(self, block: Block) -> None:
        """Verify and spool the next block. Raises ChainRefusedError or OSError."""
        check_next(self.auditor, block)
        raw = block.encode()
        self._spool.write(len(raw).to_bytes(_LENGTH_BYTES) + raw)
        self._hashes += block.hash
        self._counts.append(len(block.transactions))
        self.tokens += records_in(block)
        self._last = [block]
        if is_roster_change(block):
            self._changes.append(self._last.pop())

    def save(self) -> None:
        """Append the tail to the chain as committed blocks."""
        for blocks in _batches(self._spool):
            last, held = blocks[-1], self._chain.hard_state
            vote = held.vote if held.term >= last.term else None
            state = HardState(max(held.term, last.term), vote, last.index)
            self._chain.save(hard_state=state, truncate_from=None, blocks=blocks)


def check_next(auditor: ChainAuditor, block: Block) -> None:
    """Verify the auditor's next block, including its signature. Raises ChainRefusedError."""
    if (finding := auditor.check(block)) is not None:
        raise ChainRefusedError(finding.index, finding.what)
    if auditor.defers and not is_signed(block):  # no other copy could repair it later
        raise ChainRefusedError(block.index, "is not signed by its sealer")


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
