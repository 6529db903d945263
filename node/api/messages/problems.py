"""Maps the node's exceptions and rejections to RFC 9457 problem details."""

from typing import Final, assert_never, get_args

from msgspec import UNSET
from msgspec.structs import replace

from bitnexus.consensus.membership.rules import TRANSIENT_REFUSALS, ChangeError, ChangeRefusal
from bitnexus.node.api.messages.reply import PROBLEM_JSON, Reply, encode_json
from bitnexus.node.proofs.errors import NoMajorityError, NotWitnessedError
from bitnexus.node.protocol.account_types import DeclinedError
from bitnexus.node.protocol.outcomes import (
    BehindError,
    ChainFormatError,
    LedgerError,
    NoLeaderError,
    UnknownChangeError,
)
from bitnexus.node.protocol.problem_kinds import (
    TYPE_PREFIX,
    ProblemError,
    ProblemKind,
    fault_error,
    make_problem,
)
from bitnexus.node.protocol.refusals import RETRY_AFTER_S, back_off_s, refusal_problem
from bitnexus.node.protocol.shapes import Problem
from bitnexus.storage.errors import (
    BlockNotFoundError,
    DamagedBlockError,
    DamagedStoreError,
    IndexMismatchError,
)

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
    "problem_reply",
    "refusal_problem",
    "retryable_problem",
]

_KIND_OF_CHANGE: Final = {
    ChangeRefusal.UNKNOWN_MEMBER: ProblemKind.UNKNOWN_MEMBER,
    ChangeRefusal.INVALID: ProblemKind.INVALID_CHANGE,
}
"""The problem type for each rejection reason. Unlisted reasons map to CHANGE_REFUSED."""

_FULL: Final = "the queue is full or too slow, so this request was not accepted; retry later"


def full_problem() -> Problem:
    """Build the 429 problem for a request that is rejected because the queue is full."""
    return make_problem(ProblemKind.QUEUE_FULL, _FULL, retry_after_s=back_off_s())


def change_problem(error: ChangeError) -> Problem:
    """Build the problem details for a rejected cluster change."""
    kind = _KIND_OF_CHANGE.get(error.reason, ProblemKind.CHANGE_REFUSED)
    retry_after_s = RETRY_AFTER_S if error.reason in TRANSIENT_REFUSALS else None
    return make_problem(kind, error.detail, retry_after_s=retry_after_s, reason=error.reason.value)


def problem_reply(problem: Problem, headers: tuple[tuple[bytes, bytes], ...] = ()) -> Reply:
    """Encode a problem as a response, with a Retry-After header if it has `retry_after_s`."""
    if problem.retry_after_s is not None:
        headers = (*headers, (b"retry-after", b"%d" % problem.retry_after_s))
    return Reply(problem.status, encode_json(problem), PROBLEM_JSON, headers)


Handled = (
    ProblemError
    | LedgerError
    | ChangeError
    | BlockNotFoundError
    | DamagedBlockError
    | DamagedStoreError
    | IndexMismatchError
)


def error_reply(error: Handled) -> Reply:
    """Build the error response for an exception raised by a handler."""
    return problem_reply(error_problem(error))


def error_problem(error: Handled) -> Problem:  # noqa: PLR0911 - one case per error
    """Map an exception raised by a handler to problem details, and drop its traceback.

    A frame that has the exception in a variable would otherwise keep the request in a cycle.
    """
    error.__traceback__ = None
    match error:
        case ProblemError():
            return error.problem
        case DeclinedError():
            return _decline_problem(error)
        case ChainFormatError():
            return make_problem(ProblemKind.CHAIN_FORMAT, str(error))
        case NoLeaderError():
            detail = f"{error}; retry, or read with consistency=local"
            return retryable_problem(ProblemKind.NO_LEADER, detail)
        case NoMajorityError() | NotWitnessedError():
            is_witness = isinstance(error, NotWitnessedError)
            kind = ProblemKind.NOT_WITNESSED if is_witness else ProblemKind.NO_MAJORITY
            return retryable_problem(kind, str(error))
        case BehindError() | DamagedBlockError() | DamagedStoreError() | IndexMismatchError():
            return retryable_problem(ProblemKind.UNAVAILABLE, f"{error}; try another node")
        case UnknownChangeError():
            detail = f"unknown: {error}; list the members to check whether the change was applied"
            return make_problem(ProblemKind.UNKNOWN, detail)
        case ChangeError():
            return change_problem(error)
        case LedgerError():
            return retryable_problem(ProblemKind.UNAVAILABLE, str(error))
        case BlockNotFoundError():
            return make_problem(ProblemKind.NOT_FOUND, str(error))
        case _:
            assert_never(error)


def _decline_problem(error: DeclinedError) -> Problem:
    is_record = error.reason == "condition_failed" and error.account is None
    return replace(
        make_problem(
            ProblemKind.DECLINED, str(error), reason=error.reason, transaction_id=error.id
        ),
        account=error.account,
        available=None if error.available is None else f"{error.available:f}",
        last=error.last if is_record else UNSET,
    )


HANDLED_ERRORS: Final[tuple[type[Handled], ...]] = get_args(Handled)
"""The exceptions that map to a problem type. Any other exception in a handler is a bug."""


def retryable_problem(kind: ProblemKind, detail: str) -> Problem:
    """Build the problem details for a temporary failure, with the default Retry-After."""
    return make_problem(kind, detail, retry_after_s=RETRY_AFTER_S)
