"""Tracks the in-flight submissions of this node's clients and enforces their deadlines.

A submission ends when all its transactions have an outcome, its deadline passes or the caller
abandons it. A submission that does not wait for the commit is tracked after its response, until its
transactions are settled or its deadline passes.
"""

import time
from collections.abc import Callable, Sequence
from uuid import UUID

from bitnexus.consensus.block import InvalidTransactionError, encode_transaction
from bitnexus.consensus.transaction import is_reserved
from bitnexus.node.member.lock_guard import is_valid_author
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.protocol.input.uuid7 import new_record_id, new_transaction_id
from bitnexus.node.protocol.outcomes import Outcome, Wait
from bitnexus.node.runtime.reporting.histogram import Histogram
from bitnexus.node.system.aio.deadlines import Deadlines


def new_transaction(
    transaction_id: UUID | None, *, user_id: str, kind: str, payload: object
) -> bytes:
    """Encode a user's transaction canonically. Raises InvalidTransactionError."""
    if is_reserved(user_id, kind):
        raise InvalidTransactionError("kind", f"{kind!r} is reserved for the cluster")
    raw_id = new_transaction_id() if transaction_id is None else new_record_id(transaction_id)
    return encode_transaction(transaction_id=raw_id, user_id=user_id, kind=kind, payload=payload)


class SubmissionTracker:
    """Tracks in-flight submissions. Use it from one asyncio loop only."""

    def __init__(
        self,
        *,
        offer: Callable[[Submission], None],
        expire: Callable[[Submission, int | None], None],
    ) -> None:
        """`offer` receives each new submission, and `expire` sets open outcomes to unknown."""
        self._offer = offer
        self._expire = expire
        self._open = Deadlines[Submission](self._end)
        self._started_s: dict[Submission, float] = {}
        self.durations = Histogram()
        """The duration of each submission, counted once per transaction."""

    def begin(
        self,
        transactions: Sequence[bytes],
        *,
        wait: Wait,
        timeout_s: float,
        is_ordered: bool = False,
        author: str = "",
        on_done: Callable[[list[Outcome]], None] | None = None,
        on_settled: Callable[[int, Sequence[Outcome]], None] | None = None,
    ) -> Submission:
        """Submit encoded transactions. The `Submission` callbacks may run before this returns.

        Raises InvalidTransactionError for an invalid author, which would invalidate a whole block.
        """
        if author and not is_valid_author(author):
            detail = f"{author!r} must have 1 to 63 ASCII letters, digits, hyphens or underscores"
            raise InvalidTransactionError("author", detail)
        submission = Submission(
            transactions,
            wait=wait,
            is_ordered=is_ordered,
            author=author,
            on_done=on_done,
            on_settled=on_settled,
            on_end=self._on_end,
        )
        self._started_s[submission] = time.monotonic()
        self._open.add(submission, timeout_s)
        self._offer(submission)
        return submission

    def abandon(self, submission: Submission, slot: int | None = None) -> None:
        """Stop retrying a submission, or one of its slots, after the caller stops waiting."""
        if submission.wait is Wait.COMMITTED:
            self._expire(submission, slot)

    def end_all(self) -> None:
        """Settle all in-flight submissions with an unknown outcome."""
        for submission in list(self._open):
            self._end(submission)

    def _on_end(self, submission: Submission) -> None:
        self._open.discard(submission)
        if (started_s := self._started_s.pop(submission, None)) is not None:
            self.durations.observe(time.monotonic() - started_s, len(submission.ids))

    def _end(self, submission: Submission) -> None:
        self._expire(submission, None)
