"""Keeps the order of a batch of operations, by sending and admitting it only as a whole.

A payment that overtook its deposit would be declined forever. Every copy of a batch therefore holds
all of its unsettled transactions, in order, in one message. The leader queues all the ids that are
new to it or none, and seals its queue in order. A batch is never sent again after one of its
transactions was refused or timed out.

A group (`consensus/accounts/groups.py`) is a batch of its own that is never reduced. The leader
queues it only if all of its ids are new. If an id is in flight, either that id is committed, which
settles the whole group, or it is lost, and a later copy of the group is queued. Each member binds
all the others, so a conflict of one member proves that no member can ever be committed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.backoff import Backoff

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from bitnexus.node.member.pending_submissions import Submission


class OrderedBatches:
    """The unsettled ordered submissions of this node's clients, and when to send each of them."""

    def __init__(self, first_wait_us: int) -> None:
        """`first_wait_us` is the delay before the first resend."""
        self._first_wait_us = first_wait_us
        self._batches: dict[Submission, Backoff] = {}

    def due_us(self, hold_us: int) -> int:
        """Return when the next batch must be sent. No batch is resent before `hold_us`."""
        if not self._batches:
            return NEVER_US
        due_us = min(backoff.due_us for backoff in self._batches.values())
        return max(due_us, hold_us) if due_us else 0

    def add(self, submission: Submission) -> None:
        """Schedule a batch to be sent immediately."""
        self._batches[submission] = Backoff()

    def restart(self) -> None:
        """Schedule all batches to be sent immediately, because earlier copies may be lost."""
        for backoff in self._batches.values():
            backoff.reset()

    def end_delays(self) -> None:
        """Make the batches due whose delay has grown. The others are probably still in flight."""
        for submission, backoff in self._batches.items():
            if backoff.delay_us > self._first_wait_us:
                self._batches[submission] = Backoff(delay_us=self._first_wait_us)

    def take_due(
        self, now_us: int, hold_us: int, is_in_transit: Callable[[Submission], bool]
    ) -> Iterator[Submission]:
        """Yield the unsettled batches that are due, and schedule their next resend.

        If the last copy of a batch `is_in_transit`, its backoff restarts and it is not yielded.
        """
        for submission, backoff in list(self._batches.items()):
            if not submission.is_held:
                del self._batches[submission]
            elif not backoff.due_us or max(backoff.due_us, hold_us) <= now_us:
                is_postponed = backoff.delay_us > 0 and is_in_transit(submission)
                if is_postponed:
                    backoff.reset()
                backoff.extend(now_us, self._first_wait_us)
                if not is_postponed:
                    yield submission
