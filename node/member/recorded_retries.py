"""Settles a client's retry of a recorded transaction with the original receipt."""

from typing import Final

from bitnexus.consensus.log import Log
from bitnexus.node.member.effects import RecordedRetry
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.storage.index.recent import Place

COMPARED_BYTES_PER_PUMP: Final = 1 << 20
"""The stored bytes with which one pump compares retries. This takes at most about 5 ms."""


class RecordedRetries:
    """Compares retries with the recent blocks, and collects the retries that need a disk read."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._postponed: list[RecordedRetry] = []
        self._compared_bytes = 0

    def settle(self, submission: Submission, slot: int, place: Place) -> None:
        """Settle a retry with the original receipt, or with a conflict if its content differs.

        A small retry can name a large transaction, so the stored size counts towards a budget.
        """
        retry = RecordedRetry(submission, slot, place)
        block = self._log.recent_block(place.index)
        if block is None or self._compared_bytes > COMPARED_BYTES_PER_PUMP:
            self._postponed.append(retry)
            return
        retry.settle(block)
        self._compared_bytes += len(block.transactions[place.position])

    def take_postponed(self) -> tuple[RecordedRetry, ...]:
        """Return the retries that must be settled in the background, and renew the budget."""
        retries = tuple(self._postponed)
        self._postponed.clear()
        self._compared_bytes = 0
        return retries
