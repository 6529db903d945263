"""The submits of this node's own clients that are under way, each with its deadline.

A call ends by its outcomes, by its deadline, or when its caller gives it up; a call that does not
wait for the commit is held beyond its answer, until its transactions are settled or its time is up.
Relies on `node.member.pending_submissions` for outcomes and `node.aio.deadlines` for the time.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from bitnexus.consensus.block import RESERVED_KINDS, InvalidTransactionError, encode_transaction
from bitnexus.node.aio.deadlines import Deadlines
from bitnexus.node.input.uuid7 import id_bytes, new_transaction_id
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.outcomes import Wait
from bitnexus.node.runtime.histogram import Histogram

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from uuid import UUID

    from bitnexus.node.outcomes import Outcome


def new_transaction(
    transaction_id: UUID | None, *, user_id: str, kind: str, payload: object
) -> bytes:
    """The canonical bytes of a user's transaction; raises InvalidTransactionError."""
    if kind in RESERVED_KINDS:
        raise InvalidTransactionError("kind", f"{kind!r} is reserved for the cluster")
    return encode_transaction(
        transaction_id=new_transaction_id() if transaction_id is None else id_bytes(transaction_id),
        user_id=user_id,
        kind=kind,
        payload=payload,
    )


class SubmissionTracker:
    """Submits under way. Lives on one asyncio loop."""

    def __init__(
        self,
        *,
        offer: Callable[[Submission], None],
        expire: Callable[[Submission, int | None], None],
    ) -> None:
        """`offer` takes a new submission; `expire` settles what is open of one as unknown.

        Or of one slot alone, where it is told of one.
        """
        self._offer = offer
        self._expire = expire
        self._open = Deadlines[Submission](self._end)
        self._started_s: dict[Submission, float] = {}
        self.durations = Histogram()
        """The duration of each call, counted once for each of its transactions."""

    def begin(
        self,
        transactions: Sequence[bytes],
        *,
        wait: Wait,
        timeout_s: float,
        on_done: Callable[[list[Outcome]], None] | None = None,
        on_settled: Callable[[int, Sequence[Outcome]], None] | None = None,
    ) -> Submission:
        """Offers canonical transactions; who is told of what, and when, see `Submission`.

        It may be at once.
        """
        submission = Submission(
            transactions,
            wait=wait,
            on_done=on_done,
            on_settled=on_settled,
            on_end=self._on_end,
        )
        self._started_s[submission] = time.monotonic()
        self._open.add(submission, timeout_s)
        self._offer(submission)
        return submission

    def abandon(self, submission: Submission, slot: int | None = None) -> None:
        """The caller has gone, or that of one slot: what waits for a commit is offered no more."""
        if submission.wait is Wait.COMMITTED:
            self._expire(submission, slot)

    def end_all(self) -> None:
        """Whoever waits hears "unknown"."""
        for submission in list(self._open):
            self._end(submission)

    def _on_end(self, submission: Submission) -> None:
        self._open.discard(submission)
        if (started_s := self._started_s.pop(submission, None)) is not None:
            self.durations.observe(time.monotonic() - started_s, len(submission.ids))

    def _end(self, submission: Submission) -> None:
        self._expire(submission, None)
