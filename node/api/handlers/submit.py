"""Handlers for `POST /transactions` and `POST /transaction-batches`."""

from __future__ import annotations

import re
from itertools import repeat
from typing import TYPE_CHECKING, Final, TypeGuard

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.accounts.signatures import verify_signatures
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.api.access.authorization import require_own_ids, require_users
from bitnexus.node.api.decoding.idempotency_key import check_reuse, read_key, read_with_key
from bitnexus.node.api.decoding.transaction_decoder import read_submission
from bitnexus.node.api.messages.problems import (
    ProblemError,
    error_problem,
    full_problem,
    problem_reply,
    refusal_problem,
)
from bitnexus.node.api.messages.query import ChoiceParam, IntParam
from bitnexus.node.api.messages.replays import is_replay
from bitnexus.node.api.messages.reply import Reply, json_reply
from bitnexus.node.api.messages.serializers import receipt_bodies, receipts_body
from bitnexus.node.books.account_views import decline_error
from bitnexus.node.member.lock_guard import GUARD_MARK
from bitnexus.node.protocol.input.rules import check_deferred_errors
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids, uuid_text
from bitnexus.node.protocol.outcomes import Accepted, Decided, NodeReceipt, Wait
from bitnexus.node.protocol.problem_kinds import ProblemKind, fault_error
from bitnexus.node.protocol.receipts import receipt_shape
from bitnexus.node.protocol.shapes import (
    MAX_TIMEOUT_MS,
    BatchAnswer,
    BatchRefusal,
    Pending,
    Problem,
    Receipt,
)
from bitnexus.node.runtime.audit_log import Sender, Write, audited
from bitnexus.node.runtime.required_format import require_format_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from bitnexus.node.api.decoding.transaction_decoder import SubmitBody
    from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
    from bitnexus.node.api.messages.query import Query
    from bitnexus.node.protocol.outcomes import Outcome
    from bitnexus.node.runtime.node import Node

DEFAULT_TIMEOUT_MS: Final = 10_000

TIMEOUT: Final = IntParam(
    "timeout_ms", 1, MAX_TIMEOUT_MS, DEFAULT_TIMEOUT_MS, "The maximum wait in milliseconds"
)
SUBMIT_PARAMETERS: Final = (
    ChoiceParam(
        "wait",
        tuple(wait.value for wait in Wait),
        "Respond when the transaction is committed, or as soon as it is queued",
    ),
    TIMEOUT,
)

_CREATED: Final = 201
_ACCEPTED: Final = 202
_MULTI_STATUS: Final = 207
_OBJECT_OTHER_THAN_BATCH: Final = re.compile(rb'\s*+\{\s*+(?:\}|"(?!transactions"))')


async def record_transactions(api: ApiContext, request: ApiRequest) -> Reply:
    """Record the transactions in a request body and respond with their outcomes.

    Raises ProblemError if the whole request is rejected, in which case nothing is recorded.
    """
    node = api.node
    wait, timeout_s = options_of(request.query)
    key = read_key(request.headers)
    await refuse_slowly_while_full(api)
    async with api.bodies.to_read(node, len(request.body), request.source):
        await api.fair.take(request.source)  # Locating an error can take milliseconds.
        if key is None:
            submission = await read_submission(request.body, new_transaction_ids)
        else:
            submission = await read_with_key(request.body, key)
    api.bodies.note_read(len(request.body), len(submission.transactions))
    await require_users(request.client, submission)
    await require_own_ids(node, request, submission, key, fair=api.fair, timeout_s=timeout_s)
    await check_deferred_errors(node, submission.deferred_errors, timeout_s=timeout_s)
    raws, applied_index = submission.transactions, node.applied_index
    if submission.has_operation:
        outcomes = await submit_operations(
            api, request, raws, submission.path_of, wait, is_ordered=submission.is_batch
        )
    else:
        submit = node.submit(raws, wait=wait, timeout_s=request.begin_submit())
        outcomes = await _traced(submit, node, request, raws)
        _note_replay(request, outcomes, applied_index)
    if key is not None:
        check_reuse(submission.transactions, key, outcomes)
    await api.fair.take(request.source)
    return submit_reply(submission, outcomes)


async def record_batch(api: ApiContext, request: ApiRequest) -> Reply:
    """Record a batch. Unlike `record_transactions`, reject a body that is not a batch."""
    if _OBJECT_OTHER_THAN_BATCH.match(request.body):
        detail = (
            'must be the only field of the body. Send {"transactions": [...]}, or send a single'
            " transaction to /api/v1/ledger/transactions"
        )
        raise fault_error(ProblemKind.INVALID_CONTENT, "$.transactions", detail)
    return await record_transactions(api, request)


async def submit_operations(
    api: ApiContext,
    request: ApiRequest,
    raws: Sequence[bytes],
    path_of: Callable[[int], str],
    wait: Wait,
    *,
    is_ordered: bool,
    has_format: bool = False,
    is_guarded: bool = False,
    writes: Sequence[Write] = (),
) -> list[Outcome]:
    """Submit transactions that need chain format 2 or 3. `path_of` locates each in the request.

    `has_format` is true if the caller has checked the chain's format. With
    `is_guarded`, the leader omits a lock that would reopen a day.

    Raises:
        ProblemError: a signature is invalid. Nothing was recorded.
        ChainFormatError: the chain has an older format.
    """
    node, timeout_s = api.node, request.query.integer("timeout_ms") / 1000
    try:
        if not has_format:
            await require_format_of(node, raws, timeout_s=timeout_s)
        applied_index = node.applied_index
        left_s, author = request.begin_submit(), request.client.author
        if is_guarded:
            author = GUARD_MARK + author
            is_ordered = True
        submit = node.submit(
            raws, wait=wait, timeout_s=left_s, is_ordered=is_ordered, author=author
        )
        outcomes = await _traced(submit, node, request, raws, writes)
    except InvalidTransactionError:
        await _reject_invalid_signature(api, request, raws, path_of)
        raise
    _note_replay(request, outcomes, applied_index)
    return outcomes


async def _traced(
    submit: Awaitable[list[Outcome]],
    node: Node,
    request: ApiRequest,
    raws: Sequence[bytes],
    writes: Sequence[Write] = (),
) -> list[Outcome]:
    """Await a submit, and record it in the request's trace and in the audit log."""
    trace = request.trace
    trace.submit(raws[0])
    sender = Sender(request.client.name, trace.ids)
    try:
        return await audited(submit, node, sender, raws, writes, is_requested=trace.is_audited)
    finally:
        trace.settle()


def _note_replay(request: ApiRequest, outcomes: Sequence[Outcome], applied_index: int) -> None:
    if request.replays is not None:
        request.replays.append(all(map(is_replay, outcomes, repeat(applied_index))))


async def _reject_invalid_signature(
    api: ApiContext, request: ApiRequest, raws: Sequence[bytes], path_of: Callable[[int], str]
) -> None:
    """Raise ProblemError for the first transaction that has an invalid signature."""
    for place, raw in enumerate(raws):
        await api.fair.take(request.source)
        try:
            verify_signatures(api.node.cluster_id, raw)
        except InvalidTransactionError as error:
            path = f"{path_of(place)}.{error.field}"
            raise fault_error(ProblemKind.INVALID_CONTENT, path, error.detail) from None


def refuse_while_full(node: Node) -> None:
    """Raise ProblemError if the queue is full, to avoid spending time on the request body."""
    if node.is_full:
        raise ProblemError(full_problem())


async def refuse_slowly_while_full(api: ApiContext) -> None:
    """Refuse at a limited rate, because a client that ignores Retry-After resends immediately."""
    if api.node.is_full:
        await api.refusals.take()
        raise ProblemError(full_problem())


def submit_reply(submission: SubmitBody, outcomes: Sequence[Outcome]) -> Reply:
    """Build the response to a submit request from the outcome of each transaction."""
    assert len(outcomes) == len(submission.transactions)
    if not submission.is_batch:
        return single_replies(outcomes)[0]
    if submission.order is not None:
        outcomes = [outcomes[place] for place in submission.order]
    return _batch_reply(outcomes)


def options_of(query: Query) -> tuple[Wait, float]:
    """Return the wait mode and the timeout in seconds of a submit request."""
    return Wait(query.choice("wait")), query.integer("timeout_ms") / 1000


def single_replies(outcomes: Sequence[Outcome]) -> list[Reply]:
    """Build one response per outcome, for requests that each submitted one transaction."""
    if _are_receipts(outcomes):
        return [Reply(_CREATED, body) for body in receipt_bodies(outcomes)]
    return [_single_reply(outcome) for outcome in outcomes]


def _are_receipts(outcomes: Sequence[Outcome]) -> TypeGuard[Sequence[NodeReceipt]]:
    return set(map(type, outcomes)) <= {NodeReceipt}


def _single_reply(outcome: Outcome) -> Reply:
    entry = _outcome_shape(outcome)
    if isinstance(entry, Problem):
        return problem_reply(entry)
    return json_reply(_ACCEPTED if isinstance(entry, Pending) else _CREATED, entry)


def _batch_reply(outcomes: Sequence[Outcome]) -> Reply:
    """Build a batch's response: 201 or 202 if no transaction failed, otherwise 207.

    If all transactions failed for the same reason, respond with that problem and list each
    transaction's problem.
    """
    if _are_receipts(outcomes):
        return Reply(_CREATED, receipts_body(outcomes))
    entries = [_outcome_shape(outcome) for outcome in outcomes]
    problems = [entry for entry in entries if isinstance(entry, Problem)]
    if not problems:
        is_pending = any(isinstance(outcome, Accepted) for outcome in outcomes)
        return json_reply(_ACCEPTED if is_pending else _CREATED, BatchAnswer(receipts=entries))
    if len(problems) == len(outcomes) and len({problem.type for problem in problems}) == 1:
        return refused_batch(problems)
    return json_reply(_MULTI_STATUS, BatchAnswer(receipts=entries))


def refused_batch(problems: list[Problem]) -> Reply:
    """Build the response to a batch whose transactions all failed with one type of problem."""
    first = problems[0]
    detail = f"all {len(problems)} transactions failed; the first error: {first.detail}"
    return problem_reply(
        BatchRefusal(
            type=first.type,
            title=first.title,
            status=first.status,
            detail=detail,
            retry_after_s=first.retry_after_s,
            receipts=problems,
        )
    )


def _outcome_shape(outcome: Outcome) -> Receipt | Pending | Problem:
    if isinstance(outcome, NodeReceipt):
        return receipt_shape(outcome)
    if isinstance(outcome, Accepted):
        return Pending(id=uuid_text(outcome.id), status="pending")
    if isinstance(outcome, Decided):
        decision = decode_decision(outcome.decision)
        if decision.reason is None:
            return receipt_shape(outcome.receipt)
        return error_problem(decline_error(decision, scope=None))
    return refusal_problem(outcome)
