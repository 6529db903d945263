"""Converts the decisions of a group, a batch or a dry run to their results."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import asdict

from bitnexus.consensus.accounts.operations import LockPeriod, Movement, Reverse
from bitnexus.consensus.accounts.results import Decision, DeclineReason
from bitnexus.node.books.account_views import (
    Recorded,
    Scope,
    author_shown,
    decline_error,
    kind_shown,
    transfer_view,
)
from bitnexus.node.protocol.account_types import DeclinedError
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.operation_results import AnyResult, DeclinedTransfer, OperationResult
from bitnexus.node.protocol.outcomes import LedgerError, NodeReceipt
from bitnexus.node.runtime.writes.dry_run import BooksNode
from bitnexus.storage.errors import DAMAGE_ERRORS

_NO_RECEIPT: Final = NodeReceipt(bytes(16), 0, 0, b"", 0)


async def recorded_result(
    node: BooksNode, recorded: Recorded, scope: Scope, known: Sequence[Recorded] = ()
) -> AnyResult:
    """Return the result of a committed operation. Raises the errors of `AccountReader`.

    `known` has the operation's original, if the caller has already read it.
    """
    receipt, decision = recorded.receipt, recorded.decision
    error = None if decision.reason is None else await explain_decline(node, decision, scope)
    terms, fields = decision.operation.terms, _fields(decision, error)
    if isinstance(terms, Movement):
        transfer = transfer_view(await node.books.with_original(recorded, known), scope)
        if decision.reason is None:
            return transfer
        return DeclinedTransfer(**asdict(transfer), detail=fields["detail"])
    if decision.reason is None and not isinstance(terms, LockPeriod):
        fields["state"] = await node.books.account(decision.operation.user_id)
    return OperationResult(
        **fields,
        index=receipt.index,
        position=receipt.position,
        block_hash=receipt.block_hash.hex(),
        timestamp=time_text(receipt.timestamp_us),
        author=author_shown(decision, scope),
    )


def dry_result(node: BooksNode, decision: Decision, scope: Scope) -> OperationResult:
    """Return the result of an operation of a dry run."""
    postings = []
    if decision.status is not None:
        postings = transfer_view(Recorded(_NO_RECEIPT, decision, 0), scope).postings
    error = decline_error(decision, scope, node.account_at_hand) if decision.reason else None
    forced = decision.operation.terms.options.force
    return OperationResult(
        **_fields(decision, error), dry_run=True, postings=postings, forced=forced
    )


async def explain_decline(node: BooksNode, decision: Decision, scope: Scope) -> DeclinedError:
    """Return the error for the sender of a declined operation. This can read the original."""
    terms, original = decision.operation.terms, None
    if decision.reason is DeclineReason.NOT_REVERSIBLE and isinstance(terms, Reverse):
        with suppress(LedgerError, *DAMAGE_ERRORS):  # the decline is final without this read
            found = await node.books.decisions.recorded(terms.original)
            if found is not None and await node.books.transfers.is_visible(found.decision, scope):
                original = found.decision
    return recorded_decline(node, decision, scope, original)


def recorded_decline(
    node: BooksNode, decision: Decision, scope: Scope, original: Decision | None = None
) -> DeclinedError:
    """Return the error for a committed decline, even if the node has stopped since."""
    try:
        return decline_error(decision, scope, node.account_at_hand, original)
    except LedgerError:
        return decline_error(decision, scope, None, original)


def _fields(decision: Decision, error: DeclinedError | None) -> dict[str, Any]:
    operation = decision.operation
    fields: dict[str, Any] = {
        "id": uuid_text(operation.id),
        "kind": kind_shown(decision),
        "status": "accepted" if decision.status is None else decision.status.value,
        "through": operation.terms.through if isinstance(operation.terms, LockPeriod) else None,
    }
    if error is None:
        return fields
    facts = {"reason": error.reason, "account": error.account, "available": error.available}
    return fields | facts | {"status": "declined", "detail": str(error)}
