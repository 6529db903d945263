"""`POST /transactions` and `POST /transaction-batches`: record a body and report the outcomes.

`transaction_decoder` makes canonical transactions of it, and the node takes them in one call.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, TypeGuard

from bitnexus.node.api.answers import receipt_answer, receipt_bodies, receipts_body
from bitnexus.node.api.authorization import require_own_ids, require_users
from bitnexus.node.api.idempotency_key import check_reuse, read_key, read_with_key
from bitnexus.node.api.problem_kinds import ProblemKind, fault_error
from bitnexus.node.api.problems import (
    ProblemError,
    full_problem,
    problem_reply,
    refusal_problem,
)
from bitnexus.node.api.query import ChoiceParam, IntParam
from bitnexus.node.api.reply import Reply, json_reply
from bitnexus.node.api.shapes import (
    MAX_TIMEOUT_MS,
    BatchAnswer,
    BatchRefusal,
    Pending,
    Problem,
    Receipt,
)
from bitnexus.node.api.transaction_decoder import read_submission
from bitnexus.node.input.rules import check_deferred_errors
from bitnexus.node.input.uuid7 import new_transaction_ids, uuid_text
from bitnexus.node.outcomes import Accepted, Refusal, Wait
from bitnexus.node.outcomes import Receipt as NodeReceipt

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.node.api.context import ApiContext, Asked
    from bitnexus.node.api.query import Query
    from bitnexus.node.api.transaction_decoder import Submission
    from bitnexus.node.outcomes import Outcome
    from bitnexus.node.runtime.node import Node

DEFAULT_TIMEOUT_MS: Final = 10_000

TIMEOUT: Final = IntParam(
    "timeout_ms", 1, MAX_TIMEOUT_MS, DEFAULT_TIMEOUT_MS, "How long to wait at most"
)
SUBMIT_PARAMETERS: Final = (
    ChoiceParam(
        "wait",
        tuple(wait.value for wait in Wait),
        "Until what to wait: until the transaction is committed, or only until it is queued",
    ),
    TIMEOUT,
)

_CREATED: Final = 201
_ACCEPTED: Final = 202
_MULTI_STATUS: Final = 207
_OBJECT_OTHER_THAN_BATCH: Final = re.compile(rb'\s*+\{\s*+(?:\}|"(?!transactions"))')


async def record_transactions(api: ApiContext, asked: Asked) -> Reply:
    """Record what a body holds, and say what became of it.

    Raises ProblemError where the request as a whole is refused: nothing is recorded then.
    """
    node = api.node
    wait, timeout_s = options_of(asked.query)
    key = read_key(asked.headers)
    if node.is_full:
        # Not for all at once: who does not wait would send its next body as soon as it is refused.
        await api.refusals.take()
        raise ProblemError(full_problem())
    async with api.bodies.to_read(node, len(asked.body), asked.source):
        await api.fair.take(asked.source)  # to find a fault takes milliseconds
        if key is None:
            submission = await read_submission(asked.body, new_transaction_ids)
        else:
            submission = await read_with_key(asked.body, key)
    api.bodies.note_read(len(asked.body), len(submission.transactions))
    await require_users(asked.client, submission)
    await require_own_ids(api, asked, submission, key, timeout_s=timeout_s)
    await check_deferred_errors(node, submission.doubts, timeout_s=timeout_s)
    outcomes = await node.submit(submission.transactions, wait=wait, timeout_s=timeout_s)
    if key is not None:
        check_reuse(submission, key, outcomes)
    await api.fair.take(asked.source)
    return submit_reply(submission, outcomes)


async def record_batch(api: ApiContext, asked: Asked) -> Reply:
    """Record a batch. Unlike `record_transactions`, reject a single transaction."""
    if _OBJECT_OTHER_THAN_BATCH.match(asked.body):
        detail = (
            'must be the only member of the body. Send {"transactions": [...]}, or send a single'
            " transaction to /api/v1/ledger/transactions"
        )
        raise fault_error(ProblemKind.INVALID_CONTENT, "$.transactions", detail)
    return await record_transactions(api, asked)


def refuse_while_full(node: Node) -> None:
    """Raise ProblemError where nothing could be taken: reading it would only cost the others."""
    if node.is_full:
        raise ProblemError(full_problem())


def submit_reply(submission: Submission, outcomes: Sequence[Outcome]) -> Reply:
    """Return the answer to a submission of which everything has its outcome."""
    assert len(outcomes) == len(submission.transactions)
    if not submission.is_batch:
        return single_replies(outcomes)[0]
    if submission.order is not None:
        outcomes = [outcomes[place] for place in submission.order]
    return _batch_reply(outcomes)


def options_of(query: Query) -> tuple[Wait, float]:
    """Return until what to wait, and for how many seconds at most."""
    return Wait(query.choice("wait")), query.whole("timeout_ms") / 1000


def single_replies(outcomes: Sequence[Outcome]) -> list[Reply]:
    """Return the answer to each of some submits of one transaction."""
    if _are_receipts(outcomes):
        return [Reply(_CREATED, body) for body in receipt_bodies(outcomes)]
    return [_single_reply(outcome) for outcome in outcomes]


def _are_receipts(outcomes: Sequence[Outcome]) -> TypeGuard[Sequence[NodeReceipt]]:
    return set(map(type, outcomes)) <= {NodeReceipt}


def _single_reply(outcome: Outcome) -> Reply:
    if isinstance(outcome, Refusal):
        return problem_reply(refusal_problem(outcome))
    answer = _outcome_answer(outcome)
    return json_reply(_ACCEPTED if isinstance(answer, Pending) else _CREATED, answer)


def _batch_reply(outcomes: Sequence[Outcome]) -> Reply:
    """Return one answer for all: 201 or 202 where none is refused, 207 where some are.

    Where all are refused for one reason the answer is that problem, with the problem of each.
    """
    if _are_receipts(outcomes):
        return Reply(_CREATED, receipts_body(outcomes))
    answers = [_outcome_answer(outcome) for outcome in outcomes]
    refusals = [outcome for outcome in outcomes if isinstance(outcome, Refusal)]
    if not refusals:
        is_pending = any(isinstance(outcome, Accepted) for outcome in outcomes)
        return json_reply(_ACCEPTED if is_pending else _CREATED, BatchAnswer(receipts=answers))
    reasons = {refusal.reason for refusal in refusals}
    if len(refusals) == len(outcomes) and len(reasons) == 1:
        return _refused_batch([answer for answer in answers if isinstance(answer, Problem)])
    return json_reply(_MULTI_STATUS, BatchAnswer(receipts=answers))


def _refused_batch(problems: list[Problem]) -> Reply:
    first = problems[0]
    detail = f"each of the {len(problems)} transactions is refused; the first: {first.detail}"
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


def _outcome_answer(outcome: Outcome) -> Receipt | Pending | Problem:
    if isinstance(outcome, NodeReceipt):
        return receipt_answer(outcome)
    if isinstance(outcome, Accepted):
        return Pending(id=uuid_text(outcome.id), status="pending")
    return refusal_problem(outcome)
