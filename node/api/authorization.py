"""Checks which users a client may record and read for, and tells a client its own rights.

A client may be held to some users: a call either looks at whose data it takes and tells, by the
functions here, or its route refuses such a client. Relies on `node.access` for the clients.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta

from bitnexus.consensus.block import decode_transaction, transaction_ids
from bitnexus.node.access import ANYBODY, Client, Users
from bitnexus.node.api.problems import ProblemError, ProblemKind, fault_error, make_problem
from bitnexus.node.api.reply import Reply, json_reply
from bitnexus.node.input.references import id_of_reference, is_uuid8
from bitnexus.node.json_types import Shape
from bitnexus.node.outcomes import ReceiptStatus, TransactionState
from bitnexus.node.rights import Right

if TYPE_CHECKING:
    from bitnexus.node.api.context import ApiContext, Asked
    from bitnexus.node.api.transaction_decoder import Submission
    from bitnexus.node.runtime.node import Node

STRANGER: Final = Client("a stranger", frozenset(), Users(frozenset(), ()))
"""Who shows no token that is known."""
_SLICE_TRANSACTIONS: Final = 256
"""How many are looked at in one turn of the loop."""
_OK: Final = 200
_SHOWN_RIGHTS: Final = (Right.READ, Right.RECORD, Right.ADMINISTER)


def require_user(client: Client, user_id: str) -> None:
    """Raise ProblemError where a client is held to others than the user of the path."""
    if client.users is not None and user_id not in client.users:
        raise _other_users(client, "path.user_id")


async def require_users(client: Client, submission: Submission) -> None:
    """As `require_user` for all that a request asks to record; the error names the first fault."""
    if client.users is None:
        return
    for place, raw in enumerate(submission.transactions):
        if place and place % _SLICE_TRANSACTIONS == 0:
            await asyncio.sleep(0)
        if decode_transaction(raw).user_id not in client.users:
            raise _other_users(client, f"{_path_of(submission, place)}.user_id")


async def require_own_ids(
    api: ApiContext, asked: Asked, submission: Submission, key: str | None, *, timeout_s: float
) -> None:
    """Raise ProblemError if a client with strict ids sends an id that may be another user's.

    Anyone can compute the id behind a user's key, so a derived id is accepted only with its key
    (`key` is the Idempotency-Key), or as a retry of a transaction of the client's own users. The
    response is the same for an unused id and for the id of another user's transaction.
    """
    client, node = asked.client, api.node
    if client.users is None or not client.strict_ids:
        return
    unproven = [
        (place, identifier)
        for place, identifier in enumerate(transaction_ids(submission.transactions))
        if is_uuid8(identifier) and identifier not in submission.keyed_ids
    ]
    has_barrier, block = False, None
    for place, identifier in unproven:
        await api.fair.take(asked.source)
        user_id = decode_transaction(submission.transactions[place]).user_id
        if key is not None and identifier == id_of_reference(user_id, key):
            continue
        if not has_barrier:  # This node may not have applied the first attempt yet.
            await node.read_barrier(timeout_s=timeout_s)
            has_barrier = True
        receipt = (await node.receipt_status(identifier)).receipt
        if receipt is not None:
            if block is None or block.index != receipt.index:
                block = await node.block(receipt.index)
            if decode_transaction(block.transactions[receipt.position]).user_id in client.users:
                continue
        detail = (
            f"is a derived id (UUID version 8), which {client.name} may send only with its key. "
            "Send `key` or an Idempotency-Key header, or use a UUID of another version"
        )
        raise fault_error(ProblemKind.FORBIDDEN, f"{_path_of(submission, place)}.id", detail)


def refuse_held(client: Client, detail: str) -> None:
    """Raise ProblemError where a client is held to some users."""
    if client.users is not None:
        detail = f"{client.name} is held to some users: {detail}"
        raise ProblemError(make_problem(ProblemKind.FORBIDDEN, detail))


async def own_status(client: Client, node: Node, status: ReceiptStatus) -> ReceiptStatus:
    """Return what a client may hear of a transaction.

    Held to some users it hears of committed transactions of these; any other is unknown, just as an
    id that nobody has used. Whose a pending one is the node does not tell.
    """
    users = client.users
    if users is None:
        return status
    if status.receipt is not None:
        block = await node.block(status.receipt.index)
        if decode_transaction(block.transactions[status.receipt.position]).user_id in users:
            return status
    return ReceiptStatus(TransactionState.UNKNOWN)


def _other_users(client: Client, path: str) -> ProblemError:
    return fault_error(ProblemKind.FORBIDDEN, path, f"{client.name} is held to other users")


def _path_of(submission: Submission, place: int) -> str:
    """Name one of the transactions as the request has them, which may repeat some."""
    if not submission.is_batch:
        return "$"
    sent = place if submission.order is None else submission.order.index(place)
    return f"$.transactions[{sent}]"


class Access(Shape, frozen=True, kw_only=True):
    """Who asks, and what they may do."""

    guarded: Annotated[bool, Meta(description="Whether this node asks for tokens")]
    name: Annotated[str, Meta(description="As the access file has it")] | None
    may: list[Right]
    users: Annotated[
        list[str], Meta(description="Ids, or beginnings with a * after them; empty: all users")
    ]


def read_access(_api: ApiContext, asked: Asked) -> Reply:
    """Answer with who asks."""
    client = asked.client
    is_guarded = client is not ANYBODY
    access = Access(
        guarded=is_guarded,
        name=client.name if is_guarded else None,
        may=[right for right in _SHOWN_RIGHTS if right in client.may],
        users=[] if client.users is None else client.users.patterns,
    )
    return json_reply(_OK, access)
