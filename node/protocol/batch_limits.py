"""The size limits of a request."""

from typing import Final

from bitnexus.node.protocol.problem_kinds import ProblemKind, fault_error

MAX_BODY_BYTES: Final = 8 << 20
MAX_BATCH_TRANSACTIONS: Final = 10_000


def check_batch(count: int) -> None:
    """Raise ProblemError if a batch is empty or too large."""
    if not count:
        raise fault_error(ProblemKind.INVALID_CONTENT, "$.transactions", "must not be empty")
    if count > MAX_BATCH_TRANSACTIONS:
        detail = f"has {count} transactions; the limit is {MAX_BATCH_TRANSACTIONS}"
        raise fault_error(ProblemKind.TOO_LARGE, "$.transactions", detail)
