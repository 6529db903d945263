"""Validates forwarded transactions on the leader, and handles its refusals on the follower."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from bitnexus.consensus.accounts.fast_path import count_simple
from bitnexus.consensus.accounts.operations import Expire, check_operation
from bitnexus.consensus.block import (
    RESERVED_KINDS,
    InvalidTransactionError,
    check_transaction,
)
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.consensus.fast_codec import are_plain
from bitnexus.node.member.build_outcome import no_space, queue_full

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Sequence

    from bitnexus.consensus.messages import ForwardRefusal
    from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission

    Identified = Sequence[tuple[bytes, bytes]]


def valid_transactions(
    pairs: Identified, dropped: Counter[str], *, has_accounts: bool = True
) -> Identified:
    """Return the valid (id, transaction) pairs, and count the invalid pairs in `dropped`.

    Operations are valid only if the chain's format `has_accounts`.
    """
    records = [raw for _, raw in pairs if raw < OPERATION_MARK]
    operations = [raw for _, raw in pairs if raw >= OPERATION_MARK]
    are_simple = not operations or (has_accounts and count_simple(operations) == len(operations))
    if are_simple and are_plain(records):
        return pairs
    valid = [one for one in pairs if _is_valid(one[1], has_accounts=has_accounts)]
    if len(valid) < len(pairs):
        dropped["forwarded transaction is invalid"] += len(pairs) - len(valid)
    return valid


def settle_refusal(pending: PendingSubmissions, refusal: ForwardRefusal) -> None:
    """Pass the leader's refusal of forwarded transactions on to this node's clients."""
    refusal_of = queue_full
    if refusal.is_disk_full:
        refusal_of = partial(
            no_space, detail="NOSPACE: the leader rejected the transaction because disks are full"
        )
    batches: dict[Submission, None] = {}
    for transaction_id in refusal.transaction_ids:
        batches.update(dict.fromkeys(pending.refuse(transaction_id, refusal.number, refusal_of)))
    for batch in batches:
        # The rest of an ordered batch must not be resent without the refused transactions.
        pending.expire(batch, cause="the leader refused a part of the batch")


def _is_valid(raw: bytes, *, has_accounts: bool) -> bool:
    try:
        if raw.startswith(OPERATION_MARK):
            return has_accounts and not isinstance(check_operation(raw).terms, Expire)
        return check_transaction(raw).kind not in RESERVED_KINDS
    except InvalidTransactionError:
        return False
