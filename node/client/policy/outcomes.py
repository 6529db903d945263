"""Maps responses to results and errors, for single writes, batches and shared requests alike."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import UUID
lazy from email.utils import formatdate, mktime_tz, parsedate_tz

import msgspec

from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.client import errors
from bitnexus.node.client.errors import LedgerClientError, ProtocolError, RejectedError
from bitnexus.node.client.policy.failover import Call, Failure
from bitnexus.node.client.policy.messages import OK, Response
from bitnexus.node.protocol.account_shapes import FailedTransfer, decline_of
from bitnexus.node.protocol.account_types import DeclinedError
from bitnexus.node.protocol.problem_kinds import TYPE_PREFIX, ProblemKind
from bitnexus.node.protocol.shapes import Problem

RETRIED: Final = frozenset({408, 429, *range(500, 1000)})
"""The status codes after which another attempt may succeed. Proxies use many 5xx codes."""
DECIDED: Final = (errors.ConflictError, DeclinedError)
"""The errors that state what the chain holds for an id, whatever earlier attempts have done."""
_NOT_PROCESSED: Final = frozenset({400, 401, 405, 407, 411, 413, 414, 415, 421, 426, 431})
"""The status codes that RFC 9110 and RFC 6585 define as a refusal to process the request.

403 and 404 are missing, because a firewall can block a response, and an error page can be missing.
"""
_NOT_RECORDED: Final = frozenset(
    {ProblemKind.QUEUE_FULL, ProblemKind.NO_SPACE, ProblemKind.UNAVAILABLE, ProblemKind.TOO_SLOW}
)
_WRONG_PATH: Final = re.compile(r"no endpoint at /\S*/api/v1/")
"""A node's 404 if its URL has a wrong path. The requested account or transfer may exist."""
_NOT_FOUND: Final = 404
_CONFLICT: Final = 409
_TOO_MANY: Final = 429
_NO_SPACE: Final = 507
_ENDLESS_S: Final = 10**10


class _Listed(msgspec.Struct):
    receipts: list[msgspec.Raw] | None = None
    results: list[msgspec.Raw] | None = None


def outcome_of(problem: Problem) -> Failure | RejectedError | DeclinedError:
    """Return the failure to retry, or else the error, for a request or for an item of a batch."""
    return failure_of(problem) if problem.status in RETRIED else refusal(problem)


def failure_of(problem: Problem) -> Failure:
    """Convert a retryable problem to a failure."""
    return Failure(
        problem.detail,
        may_be_recorded=kind_of(problem) not in _NOT_RECORDED,
        retry_after_s=min(max(problem.retry_after_s or 0, 0), _ENDLESS_S),
        is_busy=problem.status == _TOO_MANY,
        is_full=problem.status == _NO_SPACE,
    )


def refusal(problem: Problem) -> RejectedError | DeclinedError:
    """Return the exception for a problem that a retry cannot fix."""
    if not (kind := kind_of(problem)):  # a proxy's 404 or 409 is no statement about the ledger
        return RejectedError(problem)
    if (decline := decline_of(problem)) is not None:
        return decline
    if kind in {ProblemKind.UNAUTHENTICATED, ProblemKind.FORBIDDEN}:
        return errors.AccessError(problem)
    if kind == ProblemKind.CLUSTER_MISMATCH:
        return errors.ClusterMismatchError(problem)
    if problem.status == _NOT_FOUND and not _WRONG_PATH.match(problem.detail):
        return errors.NotFoundError(problem)
    if problem.reason is not None:
        return errors.ChangeRefusedError(problem, problem.reason)
    if problem.status == _CONFLICT and kind != ProblemKind.CHAIN_FORMAT:
        return errors.ConflictError(problem)
    return RejectedError(problem)


def write_error(call: Call, identifier: str, error: LedgerClientError) -> LedgerClientError:
    """Return `error` if it is true of the write, and otherwise an UnknownOutcomeError.

    A node may reject a write that an earlier attempt has recorded, and an unreadable response
    proves nothing.
    """
    if isinstance(error, DECIDED) or not (call.may_be_recorded or isinstance(error, ProtocolError)):
        return error
    detail = str(error)
    if isinstance(error, RejectedError) and not may_hide_outcome(error.problem):
        detail = f"an earlier attempt has an unknown outcome, and the retry was rejected: {detail}"
    return errors.UnknownOutcomeError(UUID(identifier), detail)


def failure_in(response: Response) -> Failure | None:
    """Return None if a response is final."""
    if response.status_code in RETRIED and not _lists_outcomes(response):
        return failure_of(problem_of(response))
    return None


def accepted(response: Response) -> Response:
    """Return a final response if it has a result or lists outcomes. Otherwise raise its error."""
    if response.status_code in OK or _lists_outcomes(response):
        return response
    raise refusal(problem_of(response))


def decode_body[Shape: msgspec.Struct](response: Response, shape: type[Shape]) -> Shape:
    """Decode a final response, or raise its error. Raises ProtocolError."""
    try:
        return msgspec.json.decode(accepted(response).content, type=shape)
    except DECODE_ERRORS as error:
        raise ProtocolError(f"{response.host} is not a ledger node: {error}") from error


def check_results(results: Sequence[Any], ids: Sequence[str]) -> None:
    """Raise ProtocolError unless each id has its own result or a problem, in order."""
    if len(results) != len(ids):
        raise ProtocolError(f"received {len(results)} results for {len(ids)} transactions")
    for result, expected in zip(results, ids, strict=True):
        if not isinstance(result, Problem) and result.id != expected:
            raise ProtocolError(f"expected the id {expected}, but received the id {result.id}")


def worst_of(failures: Sequence[Failure]) -> Failure:
    """Merge the failures of several items, keeping the longest delay and any uncertainty."""
    return Failure(
        failures[0].detail,
        may_be_recorded=any(failure.may_be_recorded for failure in failures),
        retry_after_s=max(failure.retry_after_s for failure in failures),
        is_busy=any(failure.is_busy for failure in failures),
        is_full=all(failure.is_full for failure in failures),
    )


def kind_of(problem: Problem) -> str:
    """Return the kind of a node's problem, or "" if a proxy wrote the problem."""
    return problem.type.removeprefix(TYPE_PREFIX) if problem.type.startswith(TYPE_PREFIX) else ""


def may_hide_outcome(problem: Problem) -> bool:
    """Return True if a proxy may have sent this error after it forwarded the request."""
    return not kind_of(problem) and problem.status not in _NOT_PROCESSED


def problem_of(response: Response) -> Problem:
    """Decode a response's problem details, or synthesize them for a proxy's error page."""
    status = response.status_code
    try:
        problem = msgspec.json.decode(response.content, type=Problem)
    except DECODE_ERRORS:
        detail = f"{response.host} returned status {status} without problem details"
        problem = Problem(type="about:blank", title="", status=status, detail=detail)
    if not kind_of(problem):
        problem = msgspec.structs.replace(problem, status=status)
    if (seconds := _retry_after_s(response.headers)) is not None:  # a proxy may have set it
        problem = msgspec.structs.replace(problem, retry_after_s=seconds)
    return problem


def _retry_after_s(headers: Mapping[str, str]) -> int | None:
    """Return the delay of a valid `Retry-After`."""
    if not (text := headers.get("retry-after")):
        return None
    if text.isascii() and text.isdigit():
        return int(text.lstrip("0")[:11] or 0)
    until, sent = (
        parsedate_tz(text),
        parsedate_tz(headers.get("date")) or parsedate_tz(formatdate()),
    )
    try:
        return None if until is None or sent is None else mktime_tz(until) - mktime_tz(sent)
    except ValueError, OverflowError:
        return None


def _lists_outcomes(response: Response) -> bool:
    """Return True if a node's error response has an outcome for each item of a batch."""
    try:
        listed = msgspec.json.decode(response.content, type=_Listed)
    except DECODE_ERRORS:
        return False
    return listed != _Listed() and bool(kind_of(problem_of(response)))


class Batch:
    """The outcomes of a call with several writes, collected over its attempts."""

    def __init__(self, call: Call, ids: Sequence[str]) -> None:
        self.pending = list(range(len(ids)))
        """The positions without a final outcome."""
        self._call = call
        self._ids = ids
        self._known: dict[int, Any] = {}

    def settle(self, places: Sequence[int], results: Sequence[Any], now: float) -> None:
        """Store the results of the items at `places`. Raises ProtocolError."""
        check_results(results, [self._ids[place] for place in places])
        failures: list[Failure] = []
        rejected = {}
        for place, result in zip(places, results, strict=True):
            problem = result.problem if isinstance(result, FailedTransfer) else result
            outcome = outcome_of(problem) if isinstance(problem, Problem) else result
            if place in self._known:
                continue
            if isinstance(outcome, Failure):
                failures.append(outcome)
            elif isinstance(outcome, RejectedError) and not isinstance(outcome, DECIDED):
                rejected[place] = write_error(self._call, self._ids[place], outcome)
            else:
                self._known[place] = outcome
        if failures:  # the retry includes the rejected items, and another node may accept them
            self._call.retry(worst_of(failures), now)
        else:
            self._known |= rejected
        self.pending = [place for place in self.pending if place not in self._known]

    def fail(self, error: LedgerClientError) -> None:
        """End the pending items. Raises a rejection that is true of the whole batch."""
        ended = {place: write_error(self._call, self._ids[place], error) for place in self.pending}
        is_true = ended[self.pending[0]] is error
        if is_true and not self._known and not isinstance(error, errors.UnavailableError):
            raise error
        self._known |= ended
        self.pending = []

    def results(self) -> list[Any]:
        """Return the results in order. Raises BatchError if any item has an error."""
        outcomes = [self._known[place] for place in range(len(self._ids))]
        if any(isinstance(outcome, LedgerClientError) for outcome in outcomes):
            raise errors.BatchError(tuple(outcomes))
        return outcomes
