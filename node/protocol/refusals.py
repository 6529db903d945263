"""Converts a refused transaction to the problem details that both transports send."""

import random
from typing import Final

from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import Refusal, RefusalReason
from bitnexus.node.protocol.problem_kinds import ProblemKind, make_problem
from bitnexus.node.protocol.shapes import Problem

_KIND_OF_REASON: Final = {
    RefusalReason.CONFLICT: ProblemKind.CONFLICT,
    RefusalReason.QUEUE_FULL: ProblemKind.QUEUE_FULL,
    RefusalReason.NO_SPACE: ProblemKind.NO_SPACE,
    RefusalReason.UNKNOWN: ProblemKind.UNKNOWN,
    RefusalReason.UNAVAILABLE: ProblemKind.UNAVAILABLE,
}
assert set(_KIND_OF_REASON) == set(RefusalReason)

_MAX_BACK_OFF_S: Final = 3
RETRY_AFTER_S: Final = 1
"""The default value of the Retry-After header."""


def refusal_problem(refusal: Refusal) -> Problem:
    """Build the problem details for a transaction that failed or has an unknown outcome."""
    kind = _KIND_OF_REASON[refusal.reason]
    retry_after_s = refusal.retry_after_s
    if retry_after_s is None and kind is not ProblemKind.CONFLICT:
        is_full = kind is ProblemKind.QUEUE_FULL
        retry_after_s = back_off_s() if is_full else RETRY_AFTER_S
    return make_problem(
        kind,
        f"unknown: {refusal.detail}" if kind is ProblemKind.UNKNOWN else refusal.detail,
        retry_after_s=retry_after_s,
        transaction_id=uuid_text(refusal.id),
    )


def back_off_s() -> int:
    """Return a random Retry-After value, so that rejected clients do not all retry at once."""
    return random.randint(1, _MAX_BACK_OFF_S)  # noqa: S311 - jitter, not a secret
