"""Builds the response of every route that records a list, and chooses its status.

A batch succeeds only if every item has a result, which can be a decline. Otherwise the response is
a problem that also lists the items.

A batch that is partly recorded gets 503, whatever the cause. Every 4xx status of a write promises
that the request has moved no money, and a client that relies on that promise would pay again.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from bitnexus.node.api.messages.problems import problem_reply
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.protocol.problem_kinds import TYPE_PREFIX, ProblemKind, make_problem
from bitnexus.node.protocol.shapes import Problem


def batch_problem(failures: Sequence[Problem], count: int, *, is_dry_run: bool) -> Problem | None:
    """Return the problem of a batch of `count` items, or None if no item has failed."""
    if not failures:
        return None
    cause = max(failures, key=_uncertainty)
    if count == 1:
        return cause
    detail = f"{len(failures)} of {count} items of the batch have no result"
    if is_dry_run or len(failures) == count:
        return replace(cause, detail=f"{detail}: {cause.detail}", id=None)
    detail = f"{detail}, and the other items are recorded: {cause.detail}"
    return make_problem(ProblemKind.PARTIAL_BATCH, detail, retry_after_s=cause.retry_after_s)


def list_reply(status: int, body: bytes, problem: Problem | None) -> Reply:
    """Respond with `status` and the JSON object `body`, or add its fields to `problem`."""
    if problem is None:
        return Reply(status, body)
    reply = problem_reply(problem)
    return replace(reply, body=b"%b,%b" % (body[:-1], reply.body[1:]))


def _uncertainty(problem: Problem) -> tuple[bool, ...]:
    """Rank problems, so that the problem of a batch promises no more than that of any item."""
    kind = problem.type.removeprefix(TYPE_PREFIX)
    may_be_recorded = kind == ProblemKind.UNKNOWN
    is_temporary = problem.retry_after_s is not None
    is_unsettled = kind != ProblemKind.CONFLICT
    return may_be_recorded, is_temporary, is_unsettled
