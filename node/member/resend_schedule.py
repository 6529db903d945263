"""Schedules the resending of unsettled client transactions to the leader."""

from __future__ import annotations

from bisect import insort
from operator import attrgetter
from typing import NamedTuple

from bitnexus.consensus.ready import NEVER_US


class Resend(NamedTuple):
    """Transactions to resend at `due_us`. `wait_us` is their current backoff."""

    due_us: int
    wait_us: int
    ids: list[bytes]


class ResendSchedule:
    """The scheduled resends, sorted by due time."""

    def __init__(self) -> None:
        self._waiting: list[Resend] = []

    @property
    def due_us(self) -> int:
        """The due time of the next resend."""
        return self._waiting[0].due_us if self._waiting else NEVER_US

    def add(self, ids: list[bytes], *, now_us: int, wait_us: int) -> None:
        """Schedule `ids` to be resent after `wait_us`."""
        resend = Resend(now_us + wait_us, wait_us, ids)
        if not self._waiting or self._waiting[-1].due_us <= resend.due_us:
            self._waiting.append(resend)
        else:
            insort(self._waiting, resend, key=attrgetter("due_us"))

    def take_due(self, now_us: int) -> list[Resend]:
        """Remove and return the resends that are due, in order."""
        count = 0
        while count < len(self._waiting) and self._waiting[count].due_us <= now_us:
            count += 1
        due = self._waiting[:count]
        # Delete in place: this runs on every tick, and usually nothing is due.
        del self._waiting[:count]
        return due

    def clear(self) -> None:
        """Cancel all resends."""
        self._waiting.clear()
