"""How a leader checks the transactions that a follower forwards, and how a follower takes refusals.

The follower sends them with `Replica._send_forwards`, from `node.member.forward_queue`. The leader
validates each transaction again. The caller says which are already committed or queued. Relies on
the rules of `consensus.block`, and on `consensus.fast_codec` to check most of them at once.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from bitnexus.consensus.block import (
    RESERVED_KINDS,
    InvalidTransactionError,
    check_transaction,
)
from bitnexus.consensus.fast_codec import are_plain
from bitnexus.node.member.build_outcome import no_space, queue_full

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Sequence

    from bitnexus.consensus.messages import ForwardRefusal
    from bitnexus.node.member.pending_submissions import PendingSubmissions

    Identified = Sequence[tuple[bytes, bytes]]


def valid_transactions(pairs: Identified, dropped: Counter[str]) -> Identified:
    """The pairs (id, transaction) whose transaction is valid; `dropped` counts the others."""
    if are_plain([raw for _, raw in pairs]):
        return pairs
    valid = [one for one in pairs if _is_valid(one[1])]
    if len(valid) < len(pairs):
        dropped["forwarded transaction is invalid"] += len(pairs) - len(valid)
    return valid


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
