"""Applies the rules for new transactions, which a retry of a recorded one may break.

What an earlier release has recorded under a name or with a number that is refused today has its
receipt, and whoever sends it again with the same id must get it. So such a transaction is refused
only where its id is unknown to the whole cluster. Relies on a node's linearizable reads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

from bitnexus.node.outcomes import TransactionState

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.node.outcomes import ReceiptStatus


class ReceiptReader(Protocol):
    """What the rules ask of a node."""

    async def receipt_status(self, transaction_id: bytes) -> ReceiptStatus:
        """Return what the node knows of a transaction."""

    async def read_barrier(self, *, timeout_s: float) -> int:
        """Wait until all that is committed now is applied."""


class DeferredError(NamedTuple):
    """Why a transaction is refused, unless its id is recorded already: then it is a retry."""

    transaction_id: bytes
    error: Exception


async def check_deferred_errors(
    node: ReceiptReader, doubts: Iterable[DeferredError], *, timeout_s: float
) -> None:
    """Raise the ProblemError of the first transaction that is new; all of them break a rule."""
    for doubt in doubts:
        if await is_new(node, doubt.transaction_id, timeout_s=timeout_s):
            raise doubt.error


async def is_new(node: ReceiptReader, transaction_id: bytes, *, timeout_s: float) -> bool:
    """Whether no transaction with this id is recorded or under way."""
    status = await node.receipt_status(transaction_id)
    if status.state is TransactionState.UNKNOWN:
        # This node may be behind.
        await node.read_barrier(timeout_s=timeout_s)
        status = await node.receipt_status(transaction_id)
    return status.state is TransactionState.UNKNOWN
