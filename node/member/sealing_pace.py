"""Decides when the leader seals a partial block: immediately, unless many clients are waiting.

Every block costs the cluster several milliseconds of CPU regardless of its size, so concurrent
clients should share a block. With few clients, a transaction is sealed immediately, even if one
earlier block is uncommitted. With many clients, only one block is in flight. After it commits, the
leader waits for the clients that just received responses, because most submit again immediately.

The wait lasts as long as that block took to commit, and each arrival restarts it, so that a small
set of workers ends up in one block. If clients nevertheless keep arriving while blocks are in
flight, they are not a fixed set, and arrivals mostly stop restarting the wait. The leader waits
less often, with exponential backoff, if the clients do not submit again in time. A large batch also
waits for another batch that is being decoded.
"""

from typing import Final

SMALL_PIPELINE_BLOCKS: Final = 2
"""With this many uncommitted blocks, only full blocks are sealed."""
MANY_WAITING: Final = 4
"""The number of waiting or just-served clients at which batching starts."""
APART_US: Final = 20_000
"""The longest wait for an in-flight block to commit. Only slow disks or networks exceed it."""
GATHER_US: Final = 20_000
"""The longest time that the leader waits for clients to submit again after a commit."""
GATHER_COMMITS: Final = 3
"""The same limit, as a multiple of the time that the last block took to commit."""
TRIAL_BLOCKS: Final = 3
TRIAL_PERIOD: Final = 32
"""While blocks miss clients, arrivals restart the wait for `TRIAL_BLOCKS` of this many blocks."""
ENOUGH: Final = 32
"""Waiting ends when at most 1/`ENOUGH` of the expected clients are still missing."""
LARGE_BATCH: Final = 500
"""Above this many transactions, a block is assumed to be a bulk load, and no client is awaited."""
FILL_US: Final = 80_000
"""How long after the last block a large batch may wait for batches that are being decoded."""
MOST_SKIPPED: Final = 64
"""The maximum number of blocks sealed without waiting for clients after a wait has failed."""


class SealingPace:
    """The batching state of one leader term. Times are monotonic microseconds."""

    def __init__(self) -> None:
        self._sealed_us = 0
        self._expected = self._due_back = 0
        """The number of clients expected to submit again, and how many have not done so yet."""
        self._gather_until_us = self._gather_limit_us = self._commit_us = 0
        """The end of the wait, its latest end, and the time by which an arrival postpones it."""
        self._has_missed = False
        """True if a client has arrived since the last block was sealed."""
        self._misses = 0
        """The number of consecutive blocks that have missed a client."""
        self._queued_surplus = self._sealed_surplus = 0
        """The members of groups except the first, because a group has only one client."""
        self._skipped = self._to_skip = 0
        """The current backoff in blocks, and how many of those blocks remain."""

    def answered(self, count: int, now_us: int) -> None:
        """Record that `count` transactions were applied, so their clients may submit again."""
        clients, self._sealed_surplus = max(0, count - self._sealed_surplus), 0
        if now_us >= self._gather_until_us:
            self._expected = self._due_back = 0
        if count > LARGE_BATCH:
            return
        if self._to_skip:
            self._to_skip -= 1
            return
        self._due_back += clients
        self._expected = self._due_back
        self._commit_us = min(now_us - self._sealed_us, GATHER_US)
        self._gather_until_us = now_us + self._commit_us
        self._misses = self._misses + 1 if self._has_missed else 0
        commits = GATHER_COMMITS if self._misses % TRIAL_PERIOD < TRIAL_BLOCKS else 1
        self._gather_limit_us = now_us + min(commits * self._commit_us, GATHER_US)

    def arrived(self, count: int, now_us: int, *, is_group: bool = False) -> None:
        """Record that `count` transactions arrived from clients or from another member."""
        clients = min(count, 1) if is_group else count
        self._has_missed = True
        self._queued_surplus += count - clients
        self._due_back = max(0, self._due_back - clients)
        self._gather_until_us = min(now_us + self._commit_us, self._gather_limit_us)

    def sealed(self, now_us: int) -> None:
        """Record that a block was sealed, and back off if waiting for clients did not pay off."""
        self._sealed_us, self._has_missed = now_us, False
        self._sealed_surplus += self._queued_surplus
        self._queued_surplus = 0
        if not self._expected:
            return
        if 2 * self._due_back <= self._expected:
            self._skipped = 0
        elif now_us >= self._gather_until_us:  # most clients did not submit again in time
            self._skipped = self._to_skip = min(2 * self._skipped + 1, MOST_SKIPPED)
            if self._skipped > 1:
                self._misses = 0  # the short wait keeps failing, so the next wait is a trial
        else:
            return  # the clients may still submit again
        self._expected = self._due_back = 0

    def due_us(
        self, now_us: int, *, queued: int, unapplied: int, blocks_in_flight: int, decoding: int = 0
    ) -> int:
        """Return the time at which to seal a partial block, if nothing changes before then.

        `queued` counts unsealed transactions, `unapplied` sealed but unapplied transactions, and
        `decoding` received transactions that are about to be queued. `blocks_in_flight` counts the
        blocks that are uncommitted or about to be applied.
        """
        if queued > LARGE_BATCH and decoding > LARGE_BATCH:
            return max(now_us, self._sealed_us + FILL_US)
        due_back = self._due_back if now_us < self._gather_until_us else 0
        if queued + unapplied + due_back < MANY_WAITING:
            return now_us
        if blocks_in_flight:
            return max(now_us, self._sealed_us + APART_US)
        return self._gather_until_us if due_back > self._expected // ENOUGH else now_us
