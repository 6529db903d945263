"""Selects the holds that the leader expires next, and limits expiries to a share of its time.

Many holds can have the same deadline. They expire in short slices with pauses between them, so a
request waits for at most one slice. Only indexed holds are found, so an expiry can be a second late
even without a backlog. Correctness does not depend on the delay, because the rules decline a
capture from the deadline on.

A recovered node defers its expiries while it is unconfirmed (`node.recovery.copies.guard`). Its
first request then waits until all due holds have expired, because it may need the released money.
"""

from bisect import bisect_left
from itertools import takewhile
from typing import Final

from bitnexus.consensus.accounts.blocks import BlockBuilder
from bitnexus.consensus.accounts.operations import ACCOUNTS_FORMAT
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.transfer_cache import TransferCache
from bitnexus.storage.index.recent import Lookup
from bitnexus.storage.index.subjects import HOLD_KEY

EXPIRIES_PER_BLOCK: Final = 500
SLICE_US: Final = 8_000
"""The most work of one block's expiries. With less, the block would cost more than its expiries."""
TIME_PER_WORK: Final = 6
"""Expiries use at most a sixth of the leader's time."""


class ExpirySchedule:
    """The expiry state of a leader. Times are monotonic microseconds."""

    def __init__(self, raft: Raft, lookup: Lookup, transfers: TransferCache) -> None:
        self._raft = raft
        self._lookup = lookup
        self._transfers = transfers
        self.is_deferred = False
        """True while no hold may expire before a request arrives."""
        self._is_catching_up = False
        """True while requests wait for the deferred expiries, which then have no pauses."""
        self.reset()

    def reset(self) -> None:
        """Forget the expiries of an earlier term."""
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
        """Return the time of the next slice, or `NEVER_US` if it awaits a deadline or a block."""
        if self._is_catching_up and self.catch_up():
            return -NEVER_US
        if self.is_deferred or self._unapplied or not self._due_holds():
            return NEVER_US
        return self._paid_until_us

    def defer(self, *, is_deferred: bool) -> None:
        """Stop or resume the expiries. After a deferral, requests wait for the overdue holds."""
        self._is_catching_up |= self.is_deferred and not is_deferred
        self.is_deferred = is_deferred

    def catch_up(self) -> bool:
        """Start or continue the deferred expiries. Return True while requests must wait."""
        if self.is_deferred or self._is_catching_up:
            self._is_catching_up = bool(self._due_holds())
        return self._is_catching_up

    def add_slice(self, builder: BlockBuilder, now_us: int) -> None:
        """Add the next expiries to a block, if a slice is due. Raises the errors of `builder`."""
        self._tried = 0
        if self.due_us() > now_us:
            return
        budget, start_us = builder.budget, builder.budget.left_us
        self._skip_ended()
        try:
            due = list(map(_id_of, self._due_holds()))
            self._tried = builder.expire(due, keep_us=start_us - SLICE_US)
        finally:
            self._work_us += int(start_us - budget.left_us)

    def sealed(self, index: int, expiries: int, now_us: int) -> None:
        """Record that the last slice has put this many expiries into block `index`.

        The pause starts only now, so a hold whose accounts take several pumps to read is finished.
        """
        if not self._tried:
            return
        self._advance(self._tried)
        self._paid_until_us = now_us + self._work_us * TIME_PER_WORK
        self._tried = self._work_us = 0
        if expiries:
            self._unapplied[index] = expiries

    def discard_slice(self) -> None:
        """Forget the work of a slice whose block must wait for a repair.

        Each pump repeats the slice until then, and the sum would cause a long pause afterwards.
        """
        self._work_us = 0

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
        return self._next_holds[: bisect_left(self._next_holds, self._first_later_key)]

    def _skip_ended(self) -> None:
        """Skip the leading due holds whose end is applied, but is not indexed yet."""
        while ended := len(list(takewhile(self._has_ended, self._due_holds()))):
            self._advance(ended)

    def _advance(self, count: int) -> None:
        assert self._next_holds is not None, "the holds were read in the same pump"
        self._tried_through = self._next_holds[count - 1]
        self._next_holds = self._next_holds[count:] or None

    def _has_ended(self, key: bytes) -> bool:
        change = self._transfers.change(_id_of(key))
        return change is not None and change.has_ended

    @property
    def _first_later_key(self) -> bytes:
        return HOLD_KEY.pack(self._raft.next_timestamp_us + 1, b"")


def _id_of(key: bytes) -> bytes:
    hold_id: bytes = HOLD_KEY.unpack(key)[1]
    return hold_id
