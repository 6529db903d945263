"""Builds every receipt and refusal that a node returns for a transaction."""

from collections.abc import Iterable
from itertools import count, repeat
from typing import Final

from bitnexus.consensus.accounts.signatures import content_of
from bitnexus.consensus.block import Block
from bitnexus.consensus.decisions import RECORD_MARK, is_decision, records_request
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import Decided, NodeReceipt, Outcome, Refusal, RefusalReason
from bitnexus.storage.index.recent import Place

RETRY_AFTER_S: Final = 1
NO_SPACE_RETRY_S: Final = 5
"""The retry delay when disks are full. It is longer because an operator must free space first."""
CONFLICT_ADVICE: Final = (
    "The first operation stands, and this attempt changed nothing. Send the original content to "
    "get its outcome. Another id or key would record a second operation"
)


def receipts(
    ids: Iterable[bytes], first: tuple[int, int], block_hash: bytes, timestamp_us: int
) -> list[NodeReceipt]:
    """Return receipts for consecutive transactions, starting at `first` (block index, position)."""
    index, position = first
    columns = repeat(index), count(position), repeat(block_hash), repeat(timestamp_us)
    return list(map(NodeReceipt, ids, *columns))


def recorded_outcome(
    transaction_id: bytes, raw: bytes, block: Block, position: int, content: bytes | None = None
) -> Outcome:
    """Return the outcome of a recorded id, or a conflict if `raw` has different content.

    Signatures are not content. A plain record gets a plain receipt, even if it was recorded signed.
    With `content`, the `content_of` the stored transaction, the cost depends only on `raw`.
    """
    stored = block.transactions[position]
    if content is None:
        content = raw if records_request(stored, raw) else content_of(stored)
    if content != raw and content != content_of(raw):
        return conflict(transaction_id)
    receipt = NodeReceipt(transaction_id, block.index, position, block.hash, block.timestamp_us)
    is_decided = is_decision(stored) and not raw.startswith(RECORD_MARK)
    return Decided(receipt, stored) if is_decided else receipt


def conflict(transaction_id: bytes) -> Refusal:
    """Return the refusal for an id that is recorded with other content."""
    detail = (
        f"the id {uuid_text(transaction_id)} is already recorded with different content. "
        f"{CONFLICT_ADVICE}"
    )
    return Refusal(transaction_id, RefusalReason.CONFLICT, detail)


def group_conflict(transaction_id: bytes, *, position: int) -> Refusal:
    """Return the refusal for each member of a group whose id at `position` is already taken."""
    detail = (
        f"the id of operation {position} of the group is already recorded with different content. "
        f"{CONFLICT_ADVICE}"
    )
    return Refusal(transaction_id, RefusalReason.CONFLICT, detail, position=position)


def group_refusal(outcomes: Iterable[object]) -> Refusal | None:
    """Return why a group has no outcome. A conflict is final, and an unknown outcome comes next."""
    ranks = {RefusalReason.CONFLICT: 0, RefusalReason.UNKNOWN: 1}
    refusals = (one for one in outcomes if isinstance(one, Refusal))
    return min(refusals, key=lambda one: ranks.get(one.reason, len(ranks)), default=None)


def queue_full(transaction_id: bytes) -> Refusal:
    """Return the refusal for a transaction that did not fit in the queue."""
    detail = "the node is overloaded and did not accept the transaction. Retry later"
    return Refusal(transaction_id, RefusalReason.QUEUE_FULL, detail)


def no_space(transaction_id: bytes, detail: str) -> Refusal:
    """Return the refusal for a transaction that was rejected because disks are full."""
    return Refusal(transaction_id, RefusalReason.NO_SPACE, detail, NO_SPACE_RETRY_S)


def unavailable(transaction_id: bytes, detail: str) -> Refusal:
    """Return the refusal that a removed or corrupt member sends for every transaction."""
    return Refusal(transaction_id, RefusalReason.UNAVAILABLE, detail)


def timed_out(transaction_id: bytes, cause: str) -> Refusal:
    """Return an unknown outcome for a request that timed out. `cause` may explain the delay."""
    detail = "timed out, but the transaction may still be recorded. Retry with the same id"
    detail = f"{cause}; {detail}" if cause else detail
    return Refusal(transaction_id, RefusalReason.UNKNOWN, detail, RETRY_AFTER_S)


def unreadable(transaction_id: bytes, place: Place) -> Refusal:
    """Return an unknown outcome for a transaction whose block is damaged on this node."""
    detail = f"this id is recorded in block {place.index}, which is damaged here. Try another node"
    return Refusal(transaction_id, RefusalReason.UNKNOWN, detail, RETRY_AFTER_S)
