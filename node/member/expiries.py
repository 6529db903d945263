"""Selects the holds that the leader expires next, and limits expiries to a share of its time.

Many holds can have the same deadline. They expire in short slices with pauses between them, so a
request waits for at most one slice. Only indexed holds are found, so an expiry can be a second late
even without a backlog. Correctness does not depend on the delay, because the rules decline a
capture from the deadline on.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.accounts.operations import ACCOUNTS_FORMAT
from bitnexus.consensus.ready import NEVER_US
from bitnexus.storage.index.subjects import HOLD_KEY

if TYPE_CHECKING:
    from bitnexus.consensus.accounts.blocks import BlockBuilder
    from bitnexus.consensus.raft import Raft
    from bitnexus.storage.index.recent import Lookup

EXPIRIES_PER_BLOCK: Final = 200
MIN_SLICE_US: Final = 2_000
MAX_SLICE_US: Final = 8_000
"""The work of one block's expiries. A slice is longer than the minimum if it had to wait."""
TIME_PER_WORK: Final = 6
"""Expiries use at most a sixth of the leader's time.

With a third, three nodes on two cores commit so slowly that every slice reaches the maximum.
"""


class ExpirySchedule:
    """The expiry state of one leader term. Times are monotonic microseconds."""

    def __init__(self, raft: Raft, lookup: Lookup) -> None:
        self._raft = raft
        self._lookup = lookup
        self._tried_through = b""
        """The key of the last hold that this leader has tried to expire."""
        self._next_holds: list[bytes] | None = None
        """The keys of the indexed holds after that hold, or None if they must be read again."""
        self._paid_until_us = -NEVER_US
        """The time at which the pause for the work so far ends."""
        self._tried = self._work_us = 0
        """The holds and the work of the slice that is not sealed yet."""
        self._unapplied: dict[int, int] = {}
        """The number of expiries in each unapplied block that has some, by block index."""

    @property
    def unapplied(self) -> int:
        """The number of expiries that are sealed but not applied."""
        return sum(self._unapplied.values())

    def due_us(self) -> int:
        """Return the time of the next slice, or `NEVER_US` if it awaits a deadline or a commit."""
        if not self._due_holds() or max(self._unapplied, default=0) > self._raft.log.commit_index:
            return NEVER_US
        return self._paid_until_us + MIN_SLICE_US * TIME_PER_WORK

    def add_slice(self, builder: BlockBuilder, now_us: int) -> None:
        """Add the next expiries to a block, if a slice is due. Raises the errors of `builder`."""
        self._tried = 0
        if self.due_us() > now_us:
            return
        budget, start_us = builder.budget, builder.budget.left_us
        slice_us = min((now_us - self._paid_until_us) // TIME_PER_WORK, MAX_SLICE_US)
        try:
            for key in self._due_holds():
                if start_us - budget.left_us >= slice_us or not builder.expire(_id_of(key)):
                    break
                self._tried += 1
        finally:
            self._work_us += int(start_us - budget.left_us)

    def sealed(self, index: int, expiries: int, now_us: int) -> None:
        """Record that the last slice has put this many expiries into block `index`.

        The pause starts only now, so a hold whose accounts take several pumps to read is finished.
        """
        if not self._tried:
            return
        assert self._next_holds is not None, "a slice and its block belong to one pump"
        self._tried_through = self._next_holds[self._tried - 1]
        self._next_holds = self._next_holds[self._tried :] or None
        start_us = max(self._paid_until_us, now_us - MAX_SLICE_US * TIME_PER_WORK)
        self._paid_until_us = start_us + self._work_us * TIME_PER_WORK
        self._tried = self._work_us = 0
        if expiries:
            self._unapplied[index] = expiries

    def applied(self, index: int) -> int:
        """Record that block `index` is applied, and return the number of its expiries."""
        return self._unapplied.pop(index, 0)

    def rescan(self) -> None:
        """Search the holds from the start, because the index has changed."""
        self._tried_through, self._next_holds = b"", None

    def _due_holds(self) -> list[bytes]:
        """Return the keys of the next holds whose deadline has passed. Some may have ended."""
        if self._next_holds is None:
            log = self._raft.log
            if log.roster.format_at(log.applied_index) < ACCOUNTS_FORMAT:
                self._next_holds = []  # the index cannot have a hold before `rescan`
                return []
            after = self._tried_through
            self._next_holds = self._lookup.open_holds(after=after, limit=EXPIRIES_PER_BLOCK)
        if not self._next_holds:
            return []
        later = HOLD_KEY.pack(self._raft.next_timestamp_us + 1, b"")
        return self._next_holds[: bisect_left(self._next_holds, later)]


def _id_of(key: bytes) -> bytes:
    hold_id: bytes = HOLD_KEY.unpack(key)[1]
    return hold_id
