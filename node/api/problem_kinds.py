"""Every kind of problem the HTTP API answers with (RFC 9457), and the error that carries one.

A `ProblemError` is the one exception a handler raises for what the client has to fix. Clients
know these kinds as well, so this relies on `shapes` alone.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Final, Self

from bitnexus.node.api.shapes import Fault, Problem

if TYPE_CHECKING:
    from collections.abc import Iterable

TYPE_PREFIX: Final = "urn:bitnexus:problem:"
CLUSTER_ID_HEADER: Final = "bitnexus-cluster-id"
"""A request header. A node rejects the request if the value is not its cluster id."""


class ProblemKind(StrEnum):
    """The closed set of problems; the `type` of a problem is `TYPE_PREFIX` and the value."""

    status: int
    meaning: str

    def __new__(cls, value: str, status: int = 0, meaning: str = "") -> Self:
        """Keep beside the name what every problem of this kind says.

        The defaults are for a look-up by name, which gives nothing else.
        """
        kind = str.__new__(cls, value)
        kind._value_, kind.status, kind.meaning = value, status, meaning
        return kind

    INVALID_JSON = "invalid-json", 400, "The body is not JSON"
    INVALID_CONTENT = "invalid-content", 422, "The body does not say what can be recorded"
    INVALID_REQUEST = "invalid-request", 400, "The request is not valid"
    UNAUTHENTICATED = "unauthenticated", 401, "Who asks is not known here"
    FORBIDDEN = "forbidden", 403, "This client may not do that"
    NOT_FOUND = "not-found", 404, "There is nothing here"
    METHOD_NOT_ALLOWED = "method-not-allowed", 405, "This method does not work here"
    MISDIRECTED = "misdirected", 421, "The request is meant for another server"
    CLUSTER_MISMATCH = "cluster-mismatch", 421, "The request names another cluster"
    VERSION = "http-version", 505, "This version of HTTP is not spoken here"
    TOO_SLOW = "too-slow", 408, "The body did not arrive in time"
    CONFLICT = "conflict", 409, "The id is taken by other content"
    POSITION_LOST = "position-lost", 410, "The position is not in the chain"
    TOO_LARGE = "too-large", 413, "Too large"
    UNSUPPORTED_MEDIA_TYPE = (
        "unsupported-media-type",
        415,
        "The body is not of a type that is taken here",
    )
    QUEUE_FULL = "queue-full", 429, "The queue is full"
    NO_SPACE = "no-space", 507, "There is no room on disk"
    INTERNAL = "internal", 500, "The node is at fault"
    UNKNOWN = "unknown", 503, "It may be done, or not"
    UNAVAILABLE = "unavailable", 503, "This node cannot do that now"
    NO_LEADER = "no-leader", 503, "The cluster has no leader now"
    NOT_LEADER = "not-leader", 307, "Another node leads"
    CROSS_ORIGIN = "cross-origin", 403, "Another site's page may not do that"
    UNKNOWN_MEMBER = "unknown-member", 404, "There is no such member"
    INVALID_CHANGE = "invalid-change", 422, "The change makes no sense for these members"
    CHANGE_REFUSED = "change-refused", 409, "The change is not made"


class ProblemError(Exception):
    """A request that is refused."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(f"{problem.status} {problem.detail}")
        self.problem = problem


def make_problem(
    kind: ProblemKind,
    detail: str,
    *,
    errors: Iterable[Fault] = (),
    retry_after_s: int | None = None,
    reason: str | None = None,
    transaction_id: str | None = None,
) -> Problem:
    """Return the problem of a kind, with its status and title."""
    return Problem(
        type=TYPE_PREFIX + kind,
        title=kind.meaning,
        status=kind.status,
        detail=detail,
        errors=tuple(errors),
        reason=reason,
        id=transaction_id,
        retry_after_s=retry_after_s,
    )


def fault_error(kind: ProblemKind, path: str, detail: str) -> ProblemError:
    """Return the error for one fault at a place; the detail names the place too."""
    fault = Fault(path=path, detail=detail)
    return ProblemError(make_problem(kind, f"{path}: {detail}", errors=[fault]))
