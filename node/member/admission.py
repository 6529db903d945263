"""Admission control: rejects new transactions if their estimated queueing delay is too long.

By Little's law, the delay is the number of waiting transactions divided by the throughput.
Throughput is an exponentially decaying average. It is measured only while at least a full block is
waiting, because it would otherwise reflect demand instead of capacity. Below that backlog nothing
is rejected. The queue is thus bounded by time, regardless of the cost of a transaction.

Each request is checked once, before its body is read. Responses come in bursts, so the estimate
fluctuates. A second check would reject requests that have already waited, which lowers the measured
throughput and causes more rejections: in a test, twice the load then halved the goodput. While the
node is rejecting requests, a full block is still waiting, so measurement continues and the node
recovers within `MEMORY_US`. CoDel is not used because it measures the delay of the oldest
transaction, and so reacts too late to a tenfold burst.
"""

from collections.abc import Callable
from typing import Final

from bitnexus.consensus.block import MAX_BLOCK_BYTES, MAX_BLOCK_TRANSACTIONS
from bitnexus.node.member.effects import Load

MEMORY_US: Final = 500_000
"""The time constant of the decaying average. Only time under load counts."""
FIRST_US: Final = 100_000
"""The time under load before the estimate is trusted, because the first response is slow."""


class Admission:
    """Decides whether a node accepts more transactions from its own clients."""

    def __init__(
        self,
        *,
        wait_us: int,
        arriving: Callable[[], int] = lambda: 0,
        block_transactions: int = MAX_BLOCK_TRANSACTIONS,
    ) -> None:
        """Reject transactions that would wait longer than `wait_us`.

        `arriving` estimates the transactions that the servers have received but not read yet.
        Transactions being decoded are excluded, or one large batch would make an idle node seem
        slow.
        """
        self.arriving = arriving
        self._wait_us = wait_us
        self._block_transactions = block_transactions
        self._seen_us = 0
        self._was_full = False
        self._busy_us = self._answered = 0.0

    def observe(self, now_us: int, load: Load, answered: int) -> None:
        """Update the throughput. `answered` counts the responses since the last call.

        `now_us` must not decrease.
        """
        passed_us, self._seen_us = now_us - self._seen_us, now_us
        was_full, self._was_full = self._was_full, self._fills_block(load)
        if was_full and (self._was_full or answered):  # otherwise the waiting clients gave up
            left = MEMORY_US / (MEMORY_US + passed_us)
            self._busy_us = left * self._busy_us + passed_us
            self._answered = left * self._answered + answered

    def wait_us(self, load: Load) -> int:
        """Return the estimated delay of one more transaction.

        It is 0 if less than a full block is waiting or there are too few measurements.
        """
        if self._busy_us < FIRST_US or not self._fills_block(load):
            return 0
        return int(load.waiting * self._busy_us / max(1.0, self._answered))

    def refuses(self, load: Load) -> bool:
        """Return True if one more transaction would wait too long."""
        return self.wait_us(load) > self._wait_us

    def _fills_block(self, load: Load) -> bool:
        return load.waiting >= self._block_transactions or load.waiting_bytes >= MAX_BLOCK_BYTES
