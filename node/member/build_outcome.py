"""Builds every receipt and refusal that a node returns for a transaction."""

from __future__ import annotations

from itertools import count, repeat
from typing import TYPE_CHECKING, Final

from bitnexus.node.outcomes import Outcome, Receipt, Refusal, RefusalReason

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.consensus.block import Block
    from bitnexus.storage.index.recent import Place

RETRY_AFTER_S: Final = 1
NO_SPACE_RETRY_S: Final = 5
"""Longer than `RETRY_AFTER_S`, because an operator must free disk space first."""


def receipts(
    ids: Iterable[bytes], first: tuple[int, int], block_hash: bytes, timestamp_us: int
) -> list[Receipt]:
    """Return the receipts of consecutive transactions, from `first`: block index and position."""
    index, position = first
    columns = repeat(index), count(position), repeat(block_hash), repeat(timestamp_us)
    return list(map(Receipt, ids, *columns))


def recorded_outcome(transaction_id: bytes, raw: bytes, block: Block, position: int) -> Outcome:
    """Return the receipt of a recorded id, or a conflict if `raw` differs from the record."""
    if block.transactions[position] != raw:
        detail = "a transaction with this id is already recorded with different content"
        return Refusal(transaction_id, RefusalReason.CONFLICT, detail)
    return receipts((transaction_id,), (block.index, position), block.hash, block.timestamp_us)[0]


def queue_full(transaction_id: bytes) -> Refusal:
    """Return the refusal of a transaction that did not fit into the queue."""
    detail = "the node is overloaded and did not accept the transaction. Retry later"
    return Refusal(transaction_id, RefusalReason.QUEUE_FULL, detail)


def no_space(transaction_id: bytes, detail: str) -> Refusal:
    """Return the refusal of a transaction while disks are full."""
    return Refusal(transaction_id, RefusalReason.NO_SPACE, detail, NO_SPACE_RETRY_S)


def unavailable(transaction_id: bytes, detail: str) -> Refusal:
    """Return the refusal of a member that is removed or corrupt."""
    return Refusal(transaction_id, RefusalReason.UNAVAILABLE, detail)


def timed_out(transaction_id: bytes, cause: str) -> Refusal:
    """Return the unknown outcome at a request's deadline. `cause` may explain the delay."""
    detail = "timed out, but the transaction may still be recorded. Retry with the same id"
    detail = f"{cause}; {detail}" if cause else detail
    return Refusal(transaction_id, RefusalReason.UNKNOWN, detail, RETRY_AFTER_S)


def unreadable(transaction_id: bytes, place: Place) -> Refusal:
    """Return the unknown outcome of an id whose block is damaged on this node."""
    detail = f"the id is in block {place.index}, which this node cannot read. Try another node"
    return Refusal(transaction_id, RefusalReason.UNKNOWN, detail, RETRY_AFTER_S)
