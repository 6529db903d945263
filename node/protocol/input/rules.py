"""Enforces the validation rules that apply to new transactions but not to retries.

An earlier release may have recorded a user id or a number that is invalid today. A retry with the
same id must still get its receipt. Such a transaction is therefore rejected only if a linearizable
read does not find its id. A pending id does not count, because its transaction can still be lost,
and the invalid transaction would then take its place.
"""

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from bitnexus.node.protocol.outcomes import ReceiptStatus, TransactionState


class ReceiptReader(Protocol):
    """The node methods that are needed to check whether a transaction is a retry."""

    async def lookup(self, transaction_id: bytes) -> ReceiptStatus:
        """Return the status of a transaction on this node."""

    async def read_barrier(self, *, timeout_s: float) -> int:
        """Wait until every currently committed block is applied."""


class DeferredError(NamedTuple):
    """A validation error that applies only if the transaction is new and not a retry."""

    transaction_id: bytes
    error: Exception


async def check_deferred_errors(
    node: ReceiptReader, deferred_errors: Iterable[DeferredError], *, timeout_s: float
) -> None:
    """Raise the first deferred error whose transaction is new."""
    for deferred in deferred_errors:
        if await is_new(node, deferred.transaction_id, timeout_s=timeout_s):
            raise deferred.error


async def is_new(node: ReceiptReader, transaction_id: bytes, *, timeout_s: float) -> bool:
    """Return whether no transaction with this id is committed."""
    status = await node.lookup(transaction_id)
    if status.state is not TransactionState.COMMITTED:
        # This node may be behind.
        await node.read_barrier(timeout_s=timeout_s)
        status = await node.lookup(transaction_id)
    return status.state is not TransactionState.COMMITTED
