"""Wakes a member's loop when something is due, and measures by how much the loop is late.

There is one timer and no tick. It calls when the replica has work, and in between only to notice
stalls: every `WATCH_US` while blocks come, every `IDLE_US` otherwise. Times are microseconds of the
monotonic clock. Relies on the asyncio loop on which it is used.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.ready import NEVER_US

if TYPE_CHECKING:
    from collections.abc import Callable

WATCH_US: Final = 10_000
"""While blocks come, the timer calls so often: to notice stalls, and for work that may wait."""
IDLE_US: Final = 120_000
"""The same without blocks. A heartbeat comes sooner, so a member hardly wakes up for this alone."""
MICROS_PER_MILLI: Final = 1_000
MILLIS_PER_SECOND: Final = 1_000


class LoopTimer:
    """The one timer of a member's loop."""

    def __init__(self, on_due: Callable[[], None], *, clock_us: Callable[[], int]) -> None:
        """`on_due` is called when work is due, and must lead to a call of `pumped`."""
        self._on_due = on_due
        self._clock_us = clock_us
        self._work_us = NEVER_US
        """When the replica has something to do."""
        self.has_deferred_work = False
        """Whether the next call of the timer is for work, whenever it comes: see `defer`."""
        self._is_busy = False
        """Whether a block was applied since the timer last called."""
        self._handle: asyncio.TimerHandle | None = None
        self._due_us = NEVER_US
        """When the handle is to call."""
        self._worst_stall_us = 0

    def set(self, now_us: int, *, work_us: int) -> None:
        """The replica has nothing to do until `work_us`, unless something happens before."""
        self._work_us = work_us
        self._arm(now_us)

    def pumped(self, now_us: int, *, work_us: int, has_applied: bool) -> None:
        """As `set`, after a pump: that has done the deferred work too."""
        self.has_deferred_work = False
        self._is_busy |= has_applied
        self.set(now_us, work_us=work_us)

    def defer(self) -> None:
        """There is work for which nobody waits: it is due within `WATCH_US`."""
        if not self.has_deferred_work:
            self.has_deferred_work = True
            self._arm(self._clock_us())

    def cancel(self) -> None:
        """Withdraws the next call, as a loop does that stops."""
        if self._handle is not None:
            self._handle.cancel()

    def note_stall(self, now_us: int) -> None:
        """The loop runs now. If the timer should have called before, the loop stood still."""
        if now_us > self._due_us:
            self._worst_stall_us = max(self._worst_stall_us, now_us - self._due_us)
            self._due_us = now_us  # each stall counts once

    def take_worst_stall_us(self) -> int:
        """The longest stall since the last call, as far as it outlasted the loop's sleep."""
        worst_us, self._worst_stall_us = self._worst_stall_us, 0
        return worst_us

    def _arm(self, now_us: int) -> None:
        """Between blocks a handle that calls early enough stays: to replace it costs more."""
        is_busy = self._is_busy or self.has_deferred_work
        due_us = min(self._work_us, now_us + (WATCH_US if is_busy else IDLE_US))
        if is_busy and self._due_us <= due_us:
            return
        self.cancel()
        now_us = self._clock_us()  # the work before this call took its time
        # uvloop rounds to the nearest millisecond: the rest of a wait would fire again and again.
        wait_ms = max(1, -((now_us - due_us) // MICROS_PER_MILLI))
        self._due_us = now_us + wait_ms * MICROS_PER_MILLI
        loop = asyncio.get_running_loop()
        self._handle = loop.call_later(wait_ms / MILLIS_PER_SECOND, self._call)

    def _call(self) -> None:
        now_us = self._clock_us()
        self.note_stall(now_us)
        self._due_us, self._is_busy = NEVER_US, False
        if self.has_deferred_work or now_us >= self._work_us:
            self._on_due()
        else:
            self._arm(now_us)
