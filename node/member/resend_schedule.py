"""Schedules the resending of unsettled client transactions to the leader."""

from __future__ import annotations

from bisect import insort
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.consensus.ready import NEVER_US

if TYPE_CHECKING:
    from bitnexus.node.member.backoff import Backoff

_DUE_US: Final = attrgetter("backoff.due_us")


class Resend(NamedTuple):
    """Transactions to resend when their backoff ends."""

    backoff: Backoff
    ids: list[bytes]


class ResendSchedule:
    """The scheduled resends, sorted by due time."""

    def __init__(self, first_wait_us: int) -> None:
        """`first_wait_us` is the delay before the first resend."""
        self._first_wait_us = first_wait_us
        self._waiting: list[Resend] = []

    @property
    def due_us(self) -> int:
        """The due time of the next resend."""
        return self._waiting[0].backoff.due_us if self._waiting else NEVER_US

    def add(self, ids: list[bytes], backoff: Backoff, now_us: int) -> None:
        """Schedule `ids` to be resent after the next delay of `backoff`."""
        backoff.extend(now_us, self._first_wait_us)
        resend = Resend(backoff, ids)
        if not self._waiting or self._waiting[-1].backoff.due_us <= backoff.due_us:
            self._waiting.append(resend)
        else:
            insort(self._waiting, resend, key=_DUE_US)

    def take_due(self, now_us: int) -> list[Resend]:
        """Remove and return the resends that are due, in order."""
        count = 0
        while count < len(self._waiting) and self._waiting[count].backoff.due_us <= now_us:
            count += 1
        due = self._waiting[:count]
        # Delete in place: this runs on every tick, and usually nothing is due.
        del self._waiting[:count]
        return due

    def end_delays(self) -> None:
        """Make the resends due whose delay has grown. The others are probably still in flight."""
        for resend in self._waiting:
            if resend.backoff.delay_us > self._first_wait_us:
                resend.backoff.reset()
        self._waiting.sort(key=_DUE_US)

    def clear(self) -> None:
        """Cancel all resends."""
        self._waiting.clear()
