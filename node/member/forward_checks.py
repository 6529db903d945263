"""How a leader checks the transactions that a follower forwards, and how a follower takes refusals.

The follower sends them with `Replica._send_forwards`, from `node.member.forward_queue`. The leader
validates each transaction again. The caller says which are already committed or queued. Relies on
the rules of `consensus.block`, and on `consensus.fast_codec` to check most of them at once.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.block import (
    RESERVED_KINDS,
    TRANSACTION_ID_BYTES,
    InvalidTransactionError,
    check_transaction,
    transaction_ids,
)
from bitnexus.consensus.fast_codec import are_plain
from bitnexus.node.member.build_outcome import no_space, queue_full
from bitnexus.storage.index.recent import ids_of

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Iterable, Sequence

    from bitnexus.consensus.log import Log
    from bitnexus.consensus.messages import ForwardRefusal
    from bitnexus.node.member.pending_submissions import PendingSubmissions
    from bitnexus.storage.index.recent import Place

    Identified = Sequence[tuple[bytes, bytes]]

TAIL_BLOCKS: Final = 16
TAIL_BYTES: Final = 1 << 20
"""How much `unapplied_ids` reads of the log at a time, in blocks and bytes."""


def valid_transactions(pairs: Identified, dropped: Counter[str]) -> Identified:
    """The pairs (id, transaction) whose transaction is valid; `dropped` counts the others."""
    if are_plain([raw for _, raw in pairs]):
        return pairs
    valid = [one for one in pairs if _is_valid(one[1])]
    if len(valid) < len(pairs):
        dropped["forwarded transaction is invalid"] += len(pairs) - len(valid)
    return valid


def without_duplicates(
    transactions: Sequence[bytes],
    *,
    is_on_its_way: Callable[[bytes], bool],
    places_of: Callable[[Sequence[bytes]], Sequence[Place | None]],
    dropped: Counter[str],
) -> Identified:
    """The transactions that are neither committed nor queued, with their ids.

    Duplicates are dropped before anything is validated, since after a change of leader most of what
    is offered again is committed. The queue is checked before the index, which is slower. The index
    takes only ids of full length: if one has another, all invalid transactions are dropped first.
    """
    pairs: Identified = [
        (transaction_id, raw)
        for transaction_id, raw in zip(transaction_ids(transactions), transactions, strict=True)
        if not is_on_its_way(transaction_id)
    ]
    if any(len(transaction_id) != TRANSACTION_ID_BYTES for transaction_id, _ in pairs):
        pairs = valid_transactions(pairs, dropped)
    places = places_of([transaction_id for transaction_id, _ in pairs])
    return [one for one, place in zip(pairs, places, strict=True) if place is None]


def unapplied_ids(log: Log) -> Iterable[bytes]:
    """The ids in the blocks that are not applied yet: a new leader must not seal them again."""
    index = log.applied_index + 1
    while index <= log.last_index:
        blocks = log.blocks_from(index, max_blocks=TAIL_BLOCKS, max_bytes=TAIL_BYTES)
        for block in blocks:
            yield from ids_of(block)
        index = blocks[-1].index + 1


def settle_refusal(pending: PendingSubmissions, refusal: ForwardRefusal) -> None:
    """Tell this node's clients which of their transactions the leader refused."""
    refusal_of = queue_full
    if refusal.is_disk_full:
        refusal_of = partial(no_space, detail="NOSPACE: the leader takes none: disks are full")
    for transaction_id in refusal.transaction_ids:
        pending.refuse(transaction_id, refusal.number, refusal_of)


def _is_valid(raw: bytes) -> bool:
    try:
        return check_transaction(raw).kind not in RESERVED_KINDS
    except InvalidTransactionError:
        return False
