"""Admits single transfers, holds and follow-ups, and builds their responses, without waiting.

A task and its timers cost more than the rest of such a request. `WriteBatch` therefore calls these
functions first. They return None for a request that must wait, and never reject a request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.node.api.access.account_rights import SMALL_ORIGINAL_BYTES, Authorizer
from bitnexus.node.api.decoding.fast_decoder import decode_fast
from bitnexus.node.api.decoding.operation_decoder import read_operation
from bitnexus.node.api.handlers.account_writes import decided_reply, recorded_reply
from bitnexus.node.api.handlers.reads import read_id
from bitnexus.node.api.messages.fast_responses import posted_bodies
from bitnexus.node.api.messages.problems import problem_reply, refusal_problem
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.books.account_views import Recorded
from bitnexus.node.books.conflicts import ConflictExplainer
from bitnexus.node.protocol.outcomes import Decided, Refusal, RefusalReason
from bitnexus.node.protocol.problem_kinds import ProblemError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bitnexus.node.api.decoding.fast_decoder import Requested
    from bitnexus.node.keys.access import ApiClient, Users
    from bitnexus.node.runtime.node import Node

_CREATED: Final = 201


def admit(
    node: Node,
    client: ApiClient,
    kind: str,
    bodies: Sequence[bytes],
    paths: Sequence[Mapping[str, str]],
) -> list[Requested | None]:
    """Decode and authorize requests of one client. None leaves a request to `record_payment`."""
    together = decode_fast(bodies, kind) if kind == "transfer" else [None] * len(bodies)
    decoded = [_decode(kind, *each) for each in zip(together, bodies, paths, strict=True)]
    authorizer, members = Authorizer(node, client), [one for one in decoded if one is not None]
    checked = authorizer.representatives(members)
    if len(checked) < len(members) and _is_allowed(authorizer, checked[0]):
        return decoded
    return [one if one is not None and _is_allowed(authorizer, one) else None for one in decoded]


def replies_at_hand(
    node: Node,
    scope: Users | None,
    members: Sequence[Requested],
    outcomes: Sequence[Decided | Refusal],
) -> list[Reply | None]:
    """Build the response to each admitted request. None leaves a response to `read_reply`."""
    holds = [(one.original and node.hold_at_hand(one.original)) or b"" for one in members]
    small = [hold if len(hold) <= SMALL_ORIGINAL_BYTES else b"" for hold in holds]
    bodies = posted_bodies(outcomes, scope, small)
    replies: list[Reply | None] = []
    for member, outcome, body in zip(members, outcomes, bodies, strict=True):
        if body is not None:
            replies.append(Reply(_CREATED, body))
        elif isinstance(outcome, Refusal) and outcome.reason is not RefusalReason.CONFLICT:
            replies.append(problem_reply(refusal_problem(outcome)))
        elif isinstance(outcome, Decided) and member.original is None:
            replies.append(recorded_reply(node, Recorded.of(outcome), scope))
        else:
            replies.append(None)
    return replies


async def read_reply(
    node: Node, client: ApiClient, member: Requested, outcome: Decided | Refusal
) -> Reply:
    """Build a response that reads the chain, to explain a conflict or to show an original."""
    if isinstance(outcome, Decided):
        return await decided_reply(node, client.users, member.original, outcome)
    explained = await ConflictExplainer(node.books, client).explain(outcome, [member])
    return problem_reply(refusal_problem(explained))


def _decode(
    kind: str, fast: Requested | None, body: bytes, path: Mapping[str, str]
) -> Requested | None:
    """Return None for an invalid request or a missing id, or for signatures, which need a task."""
    try:
        if kind == "transfer":
            one = fast or read_operation(body, kind)
        else:
            one = read_operation(body or b"{}", kind, original=read_id(path))
    except ProblemError:
        return None
    one.raw = one.content
    return one if one.has_id and not one.signatures else None


def _is_allowed(authorizer: Authorizer, member: Requested) -> bool:
    try:
        return authorizer.check(member)
    except ProblemError:
        return False
