"""Decides when the leader seals a block that is not full: at once, unless many clients wait.

A block costs some milliseconds of processor time over all members, however small it is, so clients
who wait together should share one. While few wait, each transaction is sealed at once, beside one
block that is not committed yet. While many do, one block is under way at a time. Once it is
committed the leader waits for the clients that have their answers, since most send again at once,
but no longer than that block took. Where they do not come in time, since they have other work or
are far away, it waits ever more rarely. 64 clients then have half as many blocks, and a transaction
takes a quarter less processor time. A batch waits for the next one where that is being decoded.
"""

from __future__ import annotations

from typing import Final

SMALL_PIPELINE_BLOCKS: Final = 2
"""Uncommitted blocks beyond which only full ones are sealed: transactions gather meanwhile."""
MANY_WAITING: Final = 4
"""With so many clients who wait, or were answered a moment ago, many do."""
APART_US: Final = 20_000
"""After this long a block on its way is not waited for: the disks or the network are slow."""
GATHER_US: Final = 20_000
"""For so long at most clients are waited for, however long their block took."""
ENOUGH: Final = 32
"""Once all but one in so many of those answered have sent again, the rest is not waited for."""
LARGE_BATCH: Final = 500
"""More transactions in a block are those of batches, whose few senders nobody should wait for."""
FILL_US: Final = 80_000
"""Until so long after the last block a batch waits for others that are being decoded."""
MOST_SKIPPED: Final = 64
"""So many blocks are at most not waited after, before it is tried again."""


class SealingPace:
    """Of one leadership. Times in microseconds, of the monotonic clock."""

    def __init__(self) -> None:
        """Nobody was answered yet."""
        self._sealed_us = 0
        self._expected = self._due_back = 0
        """How many are waited for, and how many of them have not sent again."""
        self._gather_until_us = 0
        self._skipped = self._to_skip = 0
        """After so many blocks nobody is waited for, since it was in vain; how many are left."""

    def answered(self, count: int, now_us: int) -> None:
        """A block was applied, so as many clients, here and elsewhere, may send again."""
        if now_us >= self._gather_until_us:
            self._expected = self._due_back = 0
        if count > LARGE_BATCH:
            return
        if self._to_skip:
            self._to_skip -= 1
            return
        self._due_back += count
        self._expected = self._due_back
        self._gather_until_us = now_us + min(now_us - self._sealed_us, GATHER_US)

    def arrived(self, count: int) -> None:
        """So many transactions have come, from clients or from another member."""
        self._due_back = max(0, self._due_back - count)

    def sealed(self, now_us: int) -> None:
        """A block was sealed."""
        self._sealed_us = now_us
        if not self._expected:
            return
        if 2 * self._due_back <= self._expected:
            self._skipped = 0
        elif now_us >= self._gather_until_us:  # it was in vain
            self._skipped = self._to_skip = min(2 * self._skipped + 1, MOST_SKIPPED)
        else:
            return  # they may still come
        self._expected = self._due_back = 0

    def due_us(
        self, now_us: int, *, queued: int, on_their_way: int, under_way: int, decoding: int = 0
    ) -> int:
        """When a block that is not full is to be sealed, unless something happens before.

        `queued` transactions are not sealed; `on_their_way` are, and not applied. `under_way` tells
        how many blocks are to be committed, or to be applied at once. `decoding` transactions
        were received, and are about to be queued.
        """
        if queued > LARGE_BATCH and decoding > LARGE_BATCH:
            return max(now_us, self._sealed_us + FILL_US)
        due_back = self._due_back if now_us < self._gather_until_us else 0
        if queued + on_their_way + due_back < MANY_WAITING:
            return now_us
        if under_way:
            return max(now_us, self._sealed_us + APART_US)
        return self._gather_until_us if due_back > self._expected // ENOUGH else now_us
