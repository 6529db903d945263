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

from typing import TYPE_CHECKING, NamedTuple

from bitnexus.consensus.ready import NEVER_US

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.node.member.pending_submissions import Submission


class _Schedule(NamedTuple):
    due_us: int
    wait_us: int


class OrderedBatches:
    """The unsettled ordered submissions of this node's clients, and when to send each of them."""

    def __init__(self, first_wait_us: int) -> None:
        """`first_wait_us` is the delay before the first resend. It doubles each time."""
        self._first_wait_us = first_wait_us
        self._batches: dict[Submission, _Schedule] = {}

    def due_us(self, hold_us: int) -> int:
        """Return when the next batch must be sent. No batch is resent before `hold_us`."""
        due_us = min(self._batches.values()).due_us if self._batches else NEVER_US
        return max(due_us, hold_us) if due_us else 0

    def add(self, submission: Submission) -> None:
        """Schedule a batch to be sent immediately."""
        self._batches[submission] = _Schedule(0, self._first_wait_us)

    def restart(self) -> None:
        """Schedule all batches to be sent immediately, because earlier copies may be lost."""
        for submission in self._batches:
            self.add(submission)

    def take_due(self, now_us: int, hold_us: int) -> Iterator[Submission]:
        """Yield the unsettled batches that are due, and schedule their next resend."""
        for submission, (due_us, wait_us) in list(self._batches.items()):
            if not submission.is_held:
                del self._batches[submission]
            elif not due_us or max(due_us, hold_us) <= now_us:
                self._batches[submission] = _Schedule(now_us + wait_us, 2 * wait_us)
                yield submission
