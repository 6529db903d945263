"""Limits how many request bodies are decoded at once.

It also estimates the number of transactions in the waiting bodies, so that the node's admission
control can count them as queued.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from bitnexus.node.protocol.batch_limits import MAX_BATCH_TRANSACTIONS
from bitnexus.node.system.limits.fair_scheduling import FairSemaphore

READING: Final = 2
"""The limit on concurrently decoded bodies. Each advances one slice per event-loop iteration."""
FIRST_GUESS_BYTES: Final = 128
"""The initial estimate of body bytes per transaction."""
_WEIGHT: Final = 0.1
"""The weight of the newest body in the moving average of bytes per transaction."""


class BodyDecodeLimiter:
    """Limits concurrent body decoding in one server, and shares the slots fairly among clients."""

    def __init__(self) -> None:
        self._reading = FairSemaphore(READING)
        self._each_bytes: float = FIRST_GUESS_BYTES
        self.arriving = 0
        self.decoding = 0

    @asynccontextmanager
    async def to_read(self, size_bytes: int, source: str = "") -> AsyncIterator[None]:
        """Wait for a decoding slot and hold it for the duration of the `async with` block.

        The body is counted in `arriving` only while it waits. Otherwise a large body that is
        slow to decode would make an idle node appear overloaded. It is counted in `decoding`
        throughout, because the leader may wait for it to fill a block.
        """
        guess = int(size_bytes / self._each_bytes)
        guess = max(1, min(guess, MAX_BATCH_TRANSACTIONS))
        self.decoding += guess
        try:
            async with AsyncExitStack() as reading:
                self.arriving += guess
                try:
                    await reading.enter_async_context(self._reading.take(source))
                finally:
                    self.arriving -= guess
                yield
        finally:
            self.decoding -= guess

    def note_read(self, size_bytes: int, transactions: int) -> None:
        """Update the estimate of bytes per transaction from a decoded body."""
        self._each_bytes += _WEIGHT * (size_bytes / transactions - self._each_bytes)
