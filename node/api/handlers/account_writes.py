"""Handlers that open and change accounts and that record transfers.

A request that is invalid or forbidden records nothing. Any other request is decided by the leader,
and its outcome is final for its id, even if it is a decline.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.api.decoding.idempotency_key import check_reuse, claim_of, read_key
from bitnexus.node.api.decoding.operation_decoder import read_batch, read_operation, read_operations
from bitnexus.node.api.handlers.reads import read_id, slot
from bitnexus.node.api.handlers.submit import refuse_slowly_while_full, refused_batch
from bitnexus.node.api.handlers.write_path import WriteCall, read_after
from bitnexus.node.api.messages.fast_responses import posted_bodies
from bitnexus.node.api.messages.problems import error_reply, refusal_problem
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.books.account_views import Recorded, decline_error, lock_view, transfer_view
from bitnexus.node.protocol.account_shapes import FailedTransfer
from bitnexus.node.protocol.account_types import encode_exact
from bitnexus.node.protocol.input.account_requests import FOLLOW_UP_SHAPES
from bitnexus.node.protocol.input.operation_lists import items_of
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import Decided, Refusal, RefusalReason
from bitnexus.node.protocol.problem_kinds import ProblemError, ProblemKind, fault_error
from bitnexus.node.runtime.list_results import explain_decline

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from bitnexus.node.api.decoding.fast_decoder import Requested
    from bitnexus.node.api.decoding.operation_decoder import RequestedList
    from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
    from bitnexus.node.api.handlers.write_path import Results
    from bitnexus.node.books.account_views import Scope
    from bitnexus.node.keys.access import Users
    from bitnexus.node.runtime.node import Node

_OK: Final = 200
_CREATED: Final = 201
_PAYMENT_KINDS: Final = frozenset({"transfer", *FOLLOW_UP_SHAPES})


async def open_account(api: ApiContext, request: ApiRequest) -> Reply:
    """Open an account. Respond with 200 if it already had this definition."""
    return await _account_reply(api, await _decide(api, request, "open"), _CREATED)


async def update_account(api: ApiContext, request: ApiRequest) -> Reply:
    """Change an account, close it or reopen it."""
    outcome = await _decide(api, request, "update", account=request.path["account"])
    return await _account_reply(api, outcome, _OK)


async def lock_period(api: ApiContext, request: ApiRequest) -> Reply:
    """Lock the booking dates up to a day, or lift the lock."""
    recorded = Recorded.of(await _decide(api, request, "lock_period"))
    if recorded.decision.reason is not None:
        raise decline_error(recorded.decision, request.client.users)
    return Reply(_CREATED, encode_exact(lock_view(recorded, request.client.users)))


async def record_payment(kind: str, api: ApiContext, request: ApiRequest) -> Reply:
    """Record one transfer or hold, or a follow-up of the transfer with the id in the path."""
    in_path = {} if kind == "transfer" else {"original": read_id(request.path)}
    request = replace(request, body=request.body or b"{}") if in_path else request
    outcome = await _decide(api, request, kind, **in_path)
    return await decided_reply(api.node, request.client.users, in_path.get("original"), outcome)


async def record_transfers(api: ApiContext, request: ApiRequest) -> Reply:
    """Record a batch of transfers in order, unless any of them is forbidden."""
    members = (await _read_list(api, request, read_batch)).members
    call = WriteCall(api, request, "transfers")
    outcomes = await call.record(members)
    refusals = [outcome for outcome in outcomes if type(outcome) is Refusal]
    reasons = {one.reason for one in refusals} if len(refusals) == len(outcomes) else ()
    if len(reasons) == 1 and RefusalReason.CONFLICT not in reasons:
        return refused_batch(list(map(refusal_problem, refusals)))
    return _list_reply(members, await call.render(members, outcomes, _batch_result))


async def record_operations(api: ApiContext, request: ApiRequest) -> Reply:
    """Decide an atomic group, or a batch with any number of groups, or make a dry run."""
    read = await _read_list(api, request, read_operations)
    call, members = WriteCall(api, request, "operations"), read.members
    if read.is_dry_run:
        async with slot(api.scans, request, request.query.integer("timeout_ms")):
            results = await call.dry_run(members, is_group=read.is_atomic)
    elif read.is_atomic:
        results = await call.render(members, await call.record(members, is_group=True))
    else:
        results = await call.record_each(members)
    request.trace.has_denied_item = any(
        not isinstance(one, bytes) and one.status == HTTPStatus.FORBIDDEN for one in results
    )
    return _list_reply(members, results, b',"dry_run":' + encode_exact(read.is_dry_run))


async def decided_reply(
    node: Node, scope: Users | None, original: bytes | None, outcome: Decided
) -> Reply:
    """Respond to a single transfer or follow-up. This can read the original from disk."""
    hold = (original and node.hold_at_hand(original)) or b""
    if (body := posted_bodies([outcome], scope, [hold])[0]) is not None:
        return Reply(_CREATED, body)
    recorded = await read_after(outcome, node.books.with_original(Recorded.of(outcome)))
    if recorded.decision.reason is not None:
        return error_reply(
            await read_after(outcome, explain_decline(node, recorded.decision, scope))
        )
    return recorded_reply(node, recorded, scope)


def recorded_reply(node: Node, recorded: Recorded, scope: Scope) -> Reply:
    """Build the response to a single transfer or follow-up, or to its decline."""
    if recorded.decision.reason is not None:
        return error_reply(decline_error(recorded.decision, scope, node.account_at_hand))
    return Reply(_CREATED, encode_exact(transfer_view(recorded, scope)))


async def _decide(api: ApiContext, request: ApiRequest, kind: str, **in_path: object) -> Decided:
    """Record the operation in a request body. Raises ProblemError if it has no outcome."""
    key = read_key(request.headers)
    await refuse_slowly_while_full(api)
    requested, claim = read_operation(request.body, kind, None, **in_path), None
    if key is not None and not requested.has_id:
        requested = read_operation(request.body, kind, key, **in_path)
        claim = claim_of(requested, key, request.client.users) if kind in _PAYMENT_KINDS else None
    _require_ids([requested], ", or send the header Idempotency-Key")
    call = WriteCall(api, request)
    (outcome,) = await call.record([requested], claim=claim)
    if isinstance(outcome, Refusal):
        outcome = await call.conflicts.explain(outcome, [requested])
        if key is not None:
            check_reuse([requested.raw], key, [outcome])
        raise ProblemError(refusal_problem(outcome))
    return outcome


async def _read_list(
    api: ApiContext, request: ApiRequest, decode: Callable[[bytes], Awaitable[RequestedList]]
) -> RequestedList:
    if read_key(request.headers) is not None:
        detail = "applies to a single operation. In a list, give each operation an `id` or `key`"
        raise fault_error(ProblemKind.INVALID_REQUEST, "header.idempotency-key", detail)
    await refuse_slowly_while_full(api)
    async with api.bodies.to_read(api.node, len(request.body), request.source):
        read = await decode(request.body)
    api.bodies.note_read(len(request.body), len(read.members))
    if not read.is_dry_run and not all(member.has_id for member in read.members):
        for item in items_of(read.members):
            if not any(member.has_id for member in item):
                _require_ids(item, ". One id is enough for a group" if item[0].group_size else "")
    return read


def _require_ids(members: Sequence[Requested], advice: str = "") -> None:
    """Raise ProblemError for the first payment without an id, because its retry would pay again."""
    for member in members:
        if not member.has_id and member.kind in _PAYMENT_KINDS:
            detail = 'is required, so that a retry cannot pay twice. Set `id`, such as "order-17"'
            raise fault_error(ProblemKind.INVALID_CONTENT, f"{member.path}.id", detail + advice)


def _list_reply(members: Sequence[Requested], results: Results, more: bytes = b"") -> Reply:
    texts = []
    for member, result in zip(members, results, strict=True):
        if isinstance(result, bytes):
            texts.append(result)
            continue
        text = uuid_text(transaction_id(member.raw))
        failed = FailedTransfer(id=text, status="failed", problem=replace(result, id=text))
        texts.append(encode_exact(failed))
    return Reply(_OK, b'{"results":[%b]%b}' % (b",".join(texts), more))


async def _batch_result(_node: Node, recorded: Recorded, scope: Scope) -> object:
    return transfer_view(recorded, scope)


async def _account_reply(api: ApiContext, outcome: Decided, changed_status: int) -> Reply:
    """Respond with today's account, so that a retry never reports an outdated balance."""
    decision = Recorded.of(outcome).decision
    if decision.reason is not None:
        # The caller may manage this account, so no scope applies.
        raise await read_after(outcome, explain_decline(api.node, decision, scope=None))
    account = await read_after(outcome, api.node.books.account(decision.operation.user_id))
    assert account is not None, "an outcome is reported after its block is applied"
    return Reply(changed_status if decision.results else _OK, encode_exact(account))
