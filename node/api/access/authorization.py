"""Enforces the user scope of a token.

A token can be scoped to specific users. A route either enforces the scope with these functions or
rejects scoped tokens.
"""

import asyncio
from typing import Final

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.block import transaction_ids
from bitnexus.node.api.decoding.transaction_decoder import SubmitBody
from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, fault_error, make_problem
from bitnexus.node.api.messages.request import ApiRequest
from bitnexus.node.keys.access import ApiClient, Users
from bitnexus.node.protocol.input.references import id_of_reference, is_uuid8
from bitnexus.node.protocol.outcomes import ReceiptStatus, TransactionState
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.limits.fair_scheduling import FairScheduler
from bitnexus.storage.index.recent import user_of

UNKNOWN_CLIENT: Final = ApiClient("an unauthenticated client", frozenset(), Users(frozenset(), ()))
"""The placeholder client for requests that have no valid token."""
_SLICE_TRANSACTIONS: Final = 256
"""The number of transactions to check per event-loop iteration."""


def require_user(client: ApiClient, user_id: str) -> None:
    """Raise ProblemError if the user in the request path is outside the client's scope."""
    if client.users is not None and user_id not in client.users:
        raise _other_users(client, "path.user_id")


async def require_users(client: ApiClient, submission: SubmitBody) -> None:
    """Raise ProblemError for the first transaction whose user is outside the client's scope."""
    if client.users is None:
        return
    for place, raw in enumerate(submission.transactions):
        if place and place % _SLICE_TRANSACTIONS == 0:
            await asyncio.sleep(0)
        if user_of(raw).decode() not in client.users:
            raise _other_users(client, f"{submission.path_of(place)}.user_id")


async def require_own_ids(
    node: Node,
    request: ApiRequest,
    submission: SubmitBody,
    key: str | None,
    *,
    fair: FairScheduler,
    timeout_s: float,
) -> None:
    """Raise ProblemError if a `strict_ids` client sends an id that may belong to another user.

    Anyone can compute the id that is derived from a user's idempotency key. A derived id is
    therefore accepted only together with that key, or in a retry of a transaction within the
    client's scope. `key` is the Idempotency-Key header. An unused id and the id of another user's
    transaction get the same response.
    """
    client = request.client
    if client.users is None or not client.strict_ids:
        return
    unproven = [
        (place, identifier)
        for place, identifier in enumerate(transaction_ids(submission.transactions))
        if is_uuid8(identifier) and identifier not in submission.keyed_ids
    ]
    has_barrier = False
    for place, identifier in unproven:
        await fair.take(request.source)
        user_id = user_of(submission.transactions[place]).decode()
        if key is not None and identifier == id_of_reference(user_id, key):
            continue
        if not has_barrier:  # This node may not have applied the first attempt yet.
            await node.read_barrier(timeout_s=timeout_s)
            has_barrier = True
        if not await is_in_scope(node, await node.lookup(identifier), client.users):
            raise derived_id_error(client, submission.path_of(place))


def derived_id_error(client: ApiClient, path: str) -> ProblemError:
    """Build the error for a derived id that a scoped client sent without its key or text."""
    detail = (
        f"is a derived id (UUID version 8), which {client.name} may send only with its key or as "
        "its text, unless it is already recorded in the token's scope. Send the text id, the `key` "
        "of a record or an Idempotency-Key header, or use a UUID of another version"
    )
    return fault_error(ProblemKind.FORBIDDEN, f"{path}.id", detail)


async def is_in_scope(node: Node, status: ReceiptStatus, scope: Users) -> bool:
    """Return True if a transaction is recorded and `scope` may see it."""
    if status.receipt is None:
        return False
    if status.decision is not None:
        return await node.books.transfers.is_visible(decode_decision(status.decision), scope)
    block = await node.block(status.receipt.index)
    return user_of(block.transactions[status.receipt.position]).decode() in scope


def reject_scoped(client: ApiClient, detail: str) -> None:
    """Raise ProblemError if the client's token is scoped to specific users."""
    if client.users is not None:
        detail = f"{client.name} is scoped to specific users: {detail}"
        raise ProblemError(make_problem(ProblemKind.FORBIDDEN, detail))


async def own_status(client: ApiClient, node: Node, status: ReceiptStatus) -> ReceiptStatus:
    """Return a transaction's status, hiding it if it is outside the client's scope.

    A scoped client sees only committed transactions of its own users. Every other id is reported as
    unknown, including pending ids, because the node does not expose their user.
    """
    if client.users is None or await is_in_scope(node, status, client.users):
        return status
    return ReceiptStatus(TransactionState.UNKNOWN)


def _other_users(client: ApiClient, path: str) -> ProblemError:
    return fault_error(ProblemKind.FORBIDDEN, path, f"{client.name} has no access to this user")
