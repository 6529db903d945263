"""Queues clients' submissions until the next pump, and reports the node's load.

Submissions that arrive within one event-loop iteration reach the replica together. Queued
submissions count as load, like the transactions that the replica holds.
"""

from bitnexus.node.member.admission import Admission
from bitnexus.node.member.effects import Load
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.member.replica import Replica


class SubmitQueue:
    """The submissions that have not been passed to the replica yet, oldest first."""

    def __init__(self, replica: Replica, admission: Admission) -> None:
        self._replica = replica
        self._admission = admission
        self._waiting: list[Submission] = []
        self._count = self._size_bytes = 0
        """The number and total size of the queued transactions."""
        self._held = Load(0, 0, 0)
        """The replica's load at the last measurement."""
        self._answered = 0
        """The replica's `transactions_answered` at the last measurement."""
        self._is_under_load = False
        """True if transactions were waiting at the last measurement or have arrived since."""

    @property
    def is_overloaded(self) -> bool:
        """True if a transaction submitted now would wait too long."""
        return self._admission.refuses(self._load)

    @property
    def wait_us(self) -> int:
        """The estimated delay of a new transaction, or 0 if less than a full block is queued."""
        return self._admission.wait_us(self._load)

    def add(self, submission: Submission) -> None:
        """Append a submission to the queue."""
        self._waiting.append(submission)
        self._count += len(submission.ids)
        self._size_bytes += _size_of(submission)

    def hand_over(self, transactions: int) -> bool:
        """Pass about `transactions` transactions to the replica. Return True if more remain."""
        if not self._waiting:
            return False
        taken = self._take(transactions)
        self._is_under_load = True
        self._replica.submit(*taken)
        return bool(self._waiting)

    def measure(self, now_us: int) -> None:
        """Pass the number of responses since the last pump to admission control."""
        if not self._is_under_load:
            return
        before, self._answered = self._answered, self._replica.transactions_answered
        self._held = self._replica.load
        load = self._load
        self._is_under_load = load.waiting > 0
        self._admission.observe(now_us, load, self._answered - before)

    def _take(self, transactions: int) -> list[Submission]:
        """Remove and return the oldest submissions until they total at least `transactions`."""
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
        """The replica's load plus the transactions that have not reached it yet."""
        held = self._held
        waiting = held.waiting + self._count + self._admission.arriving()
        return Load(held.queued, waiting, held.waiting_bytes + self._size_bytes)


def _size_of(submission: Submission) -> int:
    return sum(map(len, submission.transactions))
