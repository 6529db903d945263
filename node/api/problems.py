"""What the HTTP API answers to our own errors: problems (RFC 9457), as `problem_kinds` has them.

Relies on `shapes` for the JSON and on `reply` for the answer.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final, TypeAlias, assert_never

from bitnexus.consensus.membership.rules import TRANSIENT_REFUSALS, ChangeError, ChangeRefusal
from bitnexus.node.api.problem_kinds import (
    TYPE_PREFIX,
    ProblemError,
    ProblemKind,
    fault_error,
    make_problem,
)
from bitnexus.node.api.reply import PROBLEM_JSON, Reply, encode_json
from bitnexus.node.input.uuid7 import uuid_text
from bitnexus.node.outcomes import (
    BehindError,
    LedgerError,
    NoLeaderError,
    Refusal,
    RefusalReason,
    UnknownChangeError,
)
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError

if TYPE_CHECKING:
    from bitnexus.node.api.shapes import Problem

__all__ = [
    "HANDLED_ERRORS",
    "TYPE_PREFIX",
    "Handled",
    "ProblemError",
    "ProblemKind",
    "back_off_s",
    "change_problem",
    "error_problem",
    "error_reply",
    "fault_error",
    "full_problem",
    "make_problem",
    "passing_problem",
    "problem_reply",
    "refusal_problem",
]

_KIND_OF_REASON: Final = {
    RefusalReason.CONFLICT: ProblemKind.CONFLICT,
    RefusalReason.QUEUE_FULL: ProblemKind.QUEUE_FULL,
    RefusalReason.NO_SPACE: ProblemKind.NO_SPACE,
    RefusalReason.UNKNOWN: ProblemKind.UNKNOWN,
    RefusalReason.UNAVAILABLE: ProblemKind.UNAVAILABLE,
}
_KIND_OF_CHANGE: Final = {
    ChangeRefusal.UNKNOWN_MEMBER: ProblemKind.UNKNOWN_MEMBER,
    ChangeRefusal.INVALID: ProblemKind.INVALID_CHANGE,
}
"""All others are CHANGE_REFUSED."""
assert set(_KIND_OF_REASON) == set(RefusalReason)

_MAX_BACK_OFF_S: Final = 3
_FULL: Final = "the queue is full, or too slow; nothing was taken by this call"
_RETRY_AFTER_S: Final = 1
"""What a client is told to wait where the node gave no time of its own."""


def refusal_problem(refusal: Refusal) -> Problem:
    """Return what a transaction without a receipt is answered with."""
    kind = _KIND_OF_REASON[refusal.reason]
    retry_after_s = refusal.retry_after_s
    if retry_after_s is None and kind is not ProblemKind.CONFLICT:
        is_full = kind is ProblemKind.QUEUE_FULL
        retry_after_s = back_off_s() if is_full else _RETRY_AFTER_S
    return make_problem(
        kind,
        f"unknown: {refusal.detail}" if kind is ProblemKind.UNKNOWN else refusal.detail,
        retry_after_s=retry_after_s,
        transaction_id=uuid_text(refusal.id),
    )


def back_off_s() -> int:
    """When who is refused for want of room may come again: not all of them in the same second."""
    return random.randint(1, _MAX_BACK_OFF_S)  # noqa: S311 - it spreads clients, and hides nothing


def full_problem() -> Problem:
    """Return why a request is refused unread while there is no room for what it may hold."""
    return make_problem(ProblemKind.QUEUE_FULL, _FULL, retry_after_s=back_off_s())


def change_problem(error: ChangeError) -> Problem:
    """Return what a change of the members that is not made is answered with."""
    kind = _KIND_OF_CHANGE.get(error.reason, ProblemKind.CHANGE_REFUSED)
    retry_after_s = _RETRY_AFTER_S if error.reason in TRANSIENT_REFUSALS else None
    return make_problem(kind, error.detail, retry_after_s=retry_after_s, reason=error.reason.value)


def problem_reply(problem: Problem, headers: tuple[tuple[bytes, bytes], ...] = ()) -> Reply:
    """Return a problem as the whole answer, with Retry-After where waiting helps."""
    if problem.retry_after_s is not None:
        headers = (*headers, (b"retry-after", b"%d" % problem.retry_after_s))
    return Reply(problem.status, encode_json(problem), PROBLEM_JSON, headers)


Handled: TypeAlias = (
    ProblemError | LedgerError | ChangeError | BlockNotFoundError | DamagedBlockError
)


def error_reply(error: Handled) -> Reply:
    """Return the answer to an error that a handler may raise."""
    return problem_reply(error_problem(error))


def error_problem(error: Handled) -> Problem:
    """Return the problem that an error stands for."""
    match error:
        case ProblemError():
            return error.problem
        case NoLeaderError():
            detail = f"{error}; ask again, or read with consistency=local"
            return passing_problem(ProblemKind.NO_LEADER, detail)
        case BehindError():
            return passing_problem(ProblemKind.UNAVAILABLE, f"{error}; ask another node")
        case UnknownChangeError():
            detail = f"unknown: {error}; list the members to find out"
            return make_problem(ProblemKind.UNKNOWN, detail)
        case ChangeError():
            return change_problem(error)
        case LedgerError():
            return passing_problem(ProblemKind.UNAVAILABLE, str(error))
        case BlockNotFoundError():
            return make_problem(ProblemKind.NOT_FOUND, str(error))
        case DamagedBlockError():
            return passing_problem(ProblemKind.UNAVAILABLE, f"{error}; ask another node")
        case _:
            assert_never(error)


HANDLED_ERRORS: Final = (
    ProblemError,
    LedgerError,
    ChangeError,
    BlockNotFoundError,
    DamagedBlockError,
)
"""`Handled`, to be caught. Anything else that a handler raises is the node's own fault."""


def passing_problem(kind: ProblemKind, detail: str) -> Problem:
    """Return a problem after which to ask again soon."""
    return make_problem(kind, detail, retry_after_s=_RETRY_AFTER_S)
