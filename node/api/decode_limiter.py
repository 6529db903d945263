"""Limits how many bodies are decoded at once, and estimates the transactions in those that wait.

What waits here waits for its commit as well, so the node is told how many transactions that will
be, at a guess, and counts them among those that wait.
"""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Final

from bitnexus.node.api.transaction_decoder import MAX_BATCH_TRANSACTIONS
from bitnexus.node.limits.fair_scheduling import FairSemaphore

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from bitnexus.node.runtime.node import Node

READING: Final = 2
"""Batches of which a part is decoded and a part is not: each has a slice in every turn."""
FIRST_GUESS_BYTES: Final = 128
"""Of body for each transaction, until some are read."""
_WEIGHT: Final = 0.1
"""Of the newest body in that guess."""


class BodyDecodeLimiter:
    """Those of one server."""

    def __init__(self) -> None:
        self._reading = FairSemaphore(READING)
        self._each_bytes: float = FIRST_GUESS_BYTES

    @asynccontextmanager
    async def to_read(self, node: Node, size_bytes: int, source: str = "") -> AsyncIterator[None]:
        """Wait until a body of that size may be decoded, which is done within the block.

        Sources have it in turn. Until then it counts among what is to come. While it is decoded it
        does not: a large one takes long, and a node with nothing else to answer meanwhile would be
        taken for slow. The leader, which may wait for it to fill a block, is told of it all along.
        """
        guess = int(size_bytes / self._each_bytes)
        guess = max(1, min(guess, MAX_BATCH_TRANSACTIONS))
        node.decoding += guess
        try:
            async with AsyncExitStack() as reading:
                node.arriving += guess
                try:
                    await reading.enter_async_context(self._reading.take(source))
                finally:
                    node.arriving -= guess
                yield
        finally:
            node.decoding -= guess

    def note_read(self, size_bytes: int, transactions: int) -> None:
        """Learn from a body how many transactions are in so many bytes."""
        self._each_bytes += _WEIGHT * (size_bytes / transactions - self._each_bytes)
