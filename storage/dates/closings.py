"""Lists the period locks that closed a date for the first time, and which of them were lifted.

An entry can have a date that was already closed only while the lock in force is below the highest
earlier lock. Without such a reopening, no account needs to be searched for that entry.
"""

from bisect import bisect_left, bisect_right
from operator import itemgetter

import msgspec

from bitnexus.storage.dates.tree import BLOCK, DAY, Key


class Closings(msgspec.Struct, array_like=True):
    """The history of the period lock, without the locks that only close a date again."""

    locks: list[Key] = []
    """The last day and the place of each lock that is higher than all earlier locks."""
    reopened: list[int] = []
    """The ascending offsets in `locks` of the locks that were lowered while they were highest."""

    def add(self, lock: Key) -> None:
        """Add the next accepted lock. A lock without a date has a day before all dates."""
        highest = len(self.locks) - 1
        if not self.locks or lock[DAY] > self.locks[highest][DAY]:
            self.locks.append(lock)
        elif lock[DAY] < self.locks[highest][DAY] and self.reopened[-1:] != [highest]:
            self.reopened.append(highest)

    def candidates(self, first: int, last: int, index: int) -> list[Key]:
        """Return the locks up to block `index` after which a period may have changed, newest first.

        Each lock reaches the day `first`, and only the newest can reach the day `last`. A lock is
        omitted if every entry that overrides it also overrides a newer lock in the list.
        """
        count = bisect_right(self.locks, index, key=itemgetter(BLOCK))
        start = bisect_left(self.locks, first, hi=count, key=itemgetter(DAY))
        whole = bisect_left(self.locks, last, hi=count, key=itemgetter(DAY))
        later = bisect_left(self.reopened, whole)
        offsets = self.reopened[bisect_left(self.reopened, start) : later]
        if whole < count and later < len(self.reopened):
            offsets.append(whole)
        return [self.locks[offset] for offset in reversed(offsets)]
