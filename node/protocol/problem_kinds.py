"""The problem types of the HTTP API (RFC 9457), and the exception that carries a problem.

The client library imports this module, so it must not import server code.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final, Self

from bitnexus.node.protocol.shapes import Fault, Problem

TYPE_PREFIX: Final = "urn:bitnexus:problem:"
AUDIT_HEADER: Final = "bitnexus-audit"
"""The request header that adds the request's account operations to the audit log."""
CLUSTER_ID_HEADER: Final = "bitnexus-cluster-id"
"""The request header for the expected cluster id. A node rejects the request on a mismatch."""
INCARNATION_HEADER: Final = "bitnexus-incarnation"
"""The request header for the expected incarnation. A node rejects the request on a mismatch."""
INCARNATIONS_HEADER: Final = "bitnexus-incarnations"
"""The header of that rejection. It lists the node's incarnations, starting with the cluster id."""
LEADER_HEADER: Final = "bitnexus-leader"
"""Marks the response to a write at a leader that lists no `write_nodes`. It can be a second old."""
NODE_HEADER: Final = "bitnexus-node"
"""The response header with the name of the member that responds."""
PREFER_HEADER: Final = "bitnexus-prefer"
"""The response header with the names of the members to which such requests should go."""


class ProblemKind(StrEnum):
    """The problem types. A problem's `type` is `TYPE_PREFIX` followed by the value."""

    status: int
    meaning: str

    def __new__(cls, value: str, status: int = 0, meaning: str = "") -> Self:
        """Attach the status and the title. The defaults allow `ProblemKind(value)`."""
        kind = str.__new__(cls, value)
        kind._value_, kind.status, kind.meaning = value, status, meaning
        return kind

    INVALID_JSON = "invalid-json", 400, "Invalid JSON"
    INVALID_CONTENT = "invalid-content", 422, "Invalid request body"
    INVALID_REQUEST = "invalid-request", 400, "Invalid request"
    UNAUTHENTICATED = "unauthenticated", 401, "Authentication required"
    FORBIDDEN = "forbidden", 403, "Permission denied"
    NOT_FOUND = "not-found", 404, "Not found"
    METHOD_NOT_ALLOWED = "method-not-allowed", 405, "Method not allowed"
    MISDIRECTED = "misdirected", 421, "Misdirected request"
    CLUSTER_MISMATCH = "cluster-mismatch", 421, "The request is for another cluster"
    INCARNATION_MISMATCH = "incarnation-mismatch", 421, "The request is for another incarnation"
    VERSION = "http-version", 505, "HTTP version not supported"
    TOO_SLOW = "too-slow", 408, "Request timeout"
    CONFLICT = "conflict", 409, "The id belongs to a different transaction"
    DECLINED = "declined", 409, "Declined"
    CHAIN_FORMAT = "chain-format", 409, "The cluster must be upgraded first"
    POSITION_LOST = "position-lost", 410, "The position is not in the chain"
    TOO_LARGE = "too-large", 413, "Request too large"
    UNSUPPORTED_MEDIA_TYPE = "unsupported-media-type", 415, "Unsupported media type"
    QUEUE_FULL = "queue-full", 429, "The queue is full"
    NO_SPACE = "no-space", 507, "Insufficient disk space"
    INTERNAL = "internal", 500, "Internal server error"
    UNKNOWN = "unknown", 503, "Outcome unknown"
    PARTIAL_BATCH = "partial-batch", 503, "Only a part of the batch is recorded"
    UNAVAILABLE = "unavailable", 503, "Node unavailable"
    NO_LEADER = "no-leader", 503, "No leader responded in time"
    NO_MAJORITY = "no-majority", 503, "Too few voters signed"
    NOT_WITNESSED = "not-witnessed", 503, "Too few witnesses cosigned"
    NOT_LEADER = "not-leader", 307, "This node is not the leader"
    CROSS_ORIGIN = "cross-origin", 403, "Cross-origin request not allowed"
    UNKNOWN_MEMBER = "unknown-member", 404, "Member not found"
    INVALID_CHANGE = "invalid-change", 422, "Invalid membership change"
    CHANGE_REFUSED = "change-refused", 409, "Cluster change rejected"


class ProblemError(Exception):
    """An exception that rejects a request with the given problem details."""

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
    """Build problem details with the status and title of `kind`."""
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
    """Build the error for one invalid field. The problem's detail starts with the field's path."""
    fault = Fault(path=path, detail=detail)
    return ProblemError(make_problem(kind, f"{path}: {detail}", errors=[fault]))
