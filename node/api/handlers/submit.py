"""Handlers for `POST /transactions` and `POST /transaction-batches`."""

import re
from collections.abc import Sequence
from typing import Final, TypeGuard

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.node.api.access.authorization import require_own_ids, require_users
from bitnexus.node.api.decoding.idempotency_key import (
    IDEMPOTENCY_KEY,
    check_claims,
    check_reuse,
    first_claim,
    read_key,
    read_with_key,
)
from bitnexus.node.api.decoding.operation_decoder import Requested
from bitnexus.node.api.decoding.transaction_decoder import read_plain_singles, read_submission
from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.handlers.pipeline import (
    TIMEOUT,
    WriteBatching,
    refuse_slowly_while_full,
    submit,
)
from bitnexus.node.api.messages.batch_replies import batch_problem, list_reply
from bitnexus.node.api.messages.problems import (
    ProblemError,
    error_problem,
    full_problem,
    problem_reply,
    refusal_problem,
)
from bitnexus.node.api.messages.query import ChoiceParam
from bitnexus.node.api.messages.reply import Reply, encode_json, json_reply
from bitnexus.node.api.messages.serializers import receipt_bodies, receipts_body
from bitnexus.node.books.account_views import decline_error
from bitnexus.node.protocol.account_shapes import decline_of
from bitnexus.node.protocol.input.rules import check_deferred_errors
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids, uuid_text
from bitnexus.node.protocol.outcomes import Accepted, Decided, NodeReceipt, Outcome, Wait
from bitnexus.node.protocol.problem_kinds import ProblemKind, fault_error
from bitnexus.node.protocol.receipts import receipt_shape
from bitnexus.node.protocol.shapes import BatchAnswer, Pending, Problem, Receipt
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.writes.required_format import require_format_of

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
    node, timeout_s = api.node, request.query.integer("timeout_ms") / 1000
    key = read_key(request.headers)
    await refuse_slowly_while_full(api)
    async with api.bodies.to_read(len(request.body), request.source):
        await api.fair.take(request.source)  # Locating an error can take milliseconds.
        if key is None:
            submission = await read_submission(request.body, new_transaction_ids)
        else:
            submission = await read_with_key(request.body, key)
    api.bodies.note_read(len(request.body), len(submission.transactions))
    await require_users(request.client, submission)
    check_claims(request.client, submission)
    await require_own_ids(node, request, submission, key, fair=api.fair, timeout_s=timeout_s)
    await check_deferred_errors(node, submission.deferred_errors, timeout_s=timeout_s)
    raws, author = submission.transactions, ""
    if submission.has_operation:
        await require_format_of(node, raws, timeout_s=timeout_s)
        author = request.client.author
    is_ordered = submission.has_operation and submission.is_batch
    outcomes = await submit(
        api, request, raws, submission.path_of, author=author, is_ordered=is_ordered
    )
    check_reuse(raws, key, outcomes)
    await api.fair.take(request.source)
    if not submission.is_batch:
        return single_replies(outcomes)[0]
    if submission.order is not None:
        outcomes = [outcomes[place] for place in submission.order]
    return _batch_reply(outcomes)


async def record_batch(api: ApiContext, request: ApiRequest) -> Reply:
    """Record a batch. Unlike `record_transactions`, reject a body that is not a batch."""
    if _OBJECT_OTHER_THAN_BATCH.match(request.body):
        detail = (
            'must be the only field of the body. Send {"transactions": [...]}, or send a single'
            " transaction to /api/v1/ledger/transactions"
        )
        raise fault_error(ProblemKind.INVALID_CONTENT, "$.transactions", detail)
    return await record_transactions(api, request)


def _has_no_scope_or_key(request: ApiRequest) -> bool:
    return request.client.users is None and IDEMPOTENCY_KEY not in dict(request.headers)


def _admit(node: Node, requests: Sequence[ApiRequest]) -> Sequence[Requested | None]:
    """Decode the bodies that are single plain records."""
    if node.is_full:
        raise ProblemError(full_problem())
    raws = read_plain_singles([request.body for request in requests], new_transaction_ids)
    if raws and first_claim(raws) is None:
        return [Requested(raw, "record", raw=raw) for raw in raws]
    return [_admit(node, [request])[0] for request in requests] if len(requests) > 1 else [None]


RECORD_BATCHING: Final = WriteBatching(
    _has_no_scope_or_key,
    _admit,
    lambda _api, _requests, _members, outcomes: single_replies(outcomes),
)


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
    """Build a batch's response. Declines get 207, or 409 if every record is declined."""
    if _are_receipts(outcomes):
        return Reply(_CREATED, receipts_body(outcomes))
    entries = [_outcome_shape(outcome) for outcome in outcomes]
    problems = [entry for entry in entries if isinstance(entry, Problem)]
    failures = [problem for problem in problems if decline_of(problem) is None]
    is_pending = any(isinstance(outcome, Accepted) for outcome in outcomes)
    status = _MULTI_STATUS if problems else _ACCEPTED if is_pending else _CREATED
    problem = batch_problem(failures, len(entries), is_dry_run=False)
    if problem is None and len(problems) == len(entries):
        problem = problems[0]
    return list_reply(status, encode_json(BatchAnswer(receipts=entries)), problem)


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
