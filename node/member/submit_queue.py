"""Queues clients' submissions until the next pump, and reports the node's load.

Submissions that arrive within one event-loop iteration reach the replica together. Queued
submissions count as load, like the transactions that the replica holds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.node.member.effects import Load

if TYPE_CHECKING:
    from bitnexus.node.member.admission import Admission
    from bitnexus.node.member.pending_submissions import Submission
    from bitnexus.node.member.replica import Replica


class SubmitQueue:
    """The submissions that the replica has not been given yet, oldest first."""

    def __init__(self, replica: Replica, admission: Admission) -> None:
        self._replica = replica
        self._admission = admission
        self._waiting: list[Submission] = []
        self._count = self._size_bytes = 0
        """How many transactions the waiting submissions have, and how large they are together."""
        self._held = Load(0, 0, 0)
        """What the replica held at the last measurement."""
        self._answered = 0
        """How many transactions it had answered by then."""
        self._is_under_load = False
        """Whether any transaction waited then, or was handed over since."""

    @property
    def is_overloaded(self) -> bool:
        """Whether a transaction submitted now would wait too long."""
        return self._admission.refuses(self._load)

    @property
    def wait_us(self) -> int:
        """How long a transaction submitted now would wait, where more wait than fit a block."""
        return self._admission.wait_us(self._load)

    def add(self, submission: Submission) -> None:
        """Queues a submission behind all others."""
        self._waiting.append(submission)
        self._count += len(submission.ids)
        self._size_bytes += _size_of(submission)

    def hand_over(self, transactions: int) -> bool:
        """Gives the replica submissions until it has so many transactions; True if some stay."""
        if not self._waiting:
            return False
        taken = self._take(transactions)
        self._is_under_load = True
        self._replica.submit(*taken)
        return bool(self._waiting)

    def measure(self, now_us: int) -> None:
        """After a pump: how many were answered since the last one tells how fast this node is."""
        if not self._is_under_load:
            return
        before, self._answered = self._answered, self._replica.transactions_answered
        self._held = self._replica.load
        load = self._load
        self._is_under_load = load.waiting > 0
        self._admission.observe(now_us, load, self._answered - before)

    def _take(self, transactions: int) -> list[Submission]:
        """Takes the oldest submissions out, up to the one that makes so many transactions."""
        calls = 0
        while transactions > 0 and calls < len(self._waiting):
            submission = self._waiting[calls]
            transactions -= len(submission.ids)
            self._count -= len(submission.ids)
            self._size_bytes -= _size_of(submission)
            calls += 1
        taken, self._waiting = self._waiting[:calls], self._waiting[calls:]
        return taken

    @property
    def _load(self) -> Load:
        """What the replica holds, and what it is still to be given."""
        held = self._held
        waiting = held.waiting + self._count + self._admission.arriving()
        return Load(held.queued, waiting, held.waiting_bytes + self._size_bytes)


def _size_of(submission: Submission) -> int:
    return sum(map(len, submission.transactions))
