"""Deduplicates transactions by id, so that each is recorded exactly once.

The leader never seals an id that is in the index, in an unapplied block or in its mempool. A
transaction can therefore be resent to any leader any number of times, and a client's retry receives
the original receipt.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from bitnexus.consensus.block import TRANSACTION_ID_BYTES, transaction_ids
from bitnexus.consensus.log import Log
from bitnexus.node.member.forward_checks import Identified, valid_transactions
from bitnexus.node.member.mempool import Mempool
from bitnexus.storage.index.recent import Lookup, ids_of

_READ_BLOCKS: Final = 16
_READ_BYTES: Final = 1 << 20


class Deduplicator:
    """Detects, for one leadership, the ids that are already queued, sealed or applied."""

    def __init__(self, log: Log, lookup: Lookup, mempool: Mempool) -> None:
        self._lookup = lookup
        self._mempool = mempool
        self.unapplied = set(unapplied_ids(log))
        """The ids in the leader's unapplied blocks."""

    def is_in_flight(self, transaction_id: bytes) -> bool:
        """Return True if the id is in the leader's mempool or in an unapplied block."""
        return transaction_id in self.unapplied or transaction_id in self._mempool

    def without_in_flight(self, transactions: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Return the transactions, by id, that are not in flight."""
        if self.unapplied.isdisjoint(transactions) and self._mempool.is_disjoint(transactions):
            return transactions
        return {
            transaction_id: raw
            for transaction_id, raw in transactions.items()
            if not self.is_in_flight(transaction_id)
        }

    def without_duplicates(
        self, transactions: Sequence[bytes], dropped: Counter[str]
    ) -> Identified:
        """Return the transactions that are neither applied nor in flight, with their ids.

        This runs before validation, because most transactions that are resent after a leader change
        are already committed. The index accepts only full-length ids, so a malformed id causes the
        whole batch to be validated first.
        """
        pairs: Identified = [
            (transaction_id, raw)
            for transaction_id, raw in zip(transaction_ids(transactions), transactions, strict=True)
            if not self.is_in_flight(transaction_id)
        ]
        if any(len(transaction_id) != TRANSACTION_ID_BYTES for transaction_id, _ in pairs):
            pairs = valid_transactions(pairs, dropped)
        places = self._lookup.places([transaction_id for transaction_id, _ in pairs])
        return [pair for pair, place in zip(pairs, places, strict=True) if place is None]


def unapplied_ids(log: Log) -> Iterable[bytes]:
    """Yield the ids in all unapplied blocks. A new leader must not seal them again."""
    index = log.applied_index + 1
    while index <= log.last_index:
        blocks = log.blocks_from(index, max_blocks=_READ_BLOCKS, max_bytes=_READ_BYTES)
        for block in blocks:
            yield from ids_of(block)
        index = blocks[-1].index + 1
