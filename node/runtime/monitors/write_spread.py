"""Decides when the leader invites clients to write through its followers.

A follower takes over TLS, HTTP, decoding and responses, which are more than half of the leader's
work for a single write. The extra hop costs latency, so the leader invites clients only while its
event loop is busy. The invitation ends far below that load, because spreading itself lowers it.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

BUSY: Final = 0.75
"""The share of the time for which a busy event loop runs or waits for a processor."""
CALM: Final = 0.2
"""A loop that was busy stays above this share even if all of its clients move to followers."""
BUSY_CHECKS: Final = 2
CALM_CHECKS: Final = 5
"""The number of consecutive checks that start and end the invitation."""
_SCHEDSTAT: Final = Path("/proc/thread-self/schedstat")


class WriteSpread:
    """Tracks the load of one event loop, with hysteresis."""

    def __init__(self) -> None:
        self.is_on = False
        self._last: tuple[float, float, int] | None = None
        self._busy_rate = 0.0
        """The transactions per second when the loop was last busy."""
        self._checks = 0
        """The number of consecutive checks that call for the opposite state."""

    def check(self, now_s: float, runnable_s: float, applied: int) -> None:
        """Record the totals of `runnable_s()` and of applied transactions, about once a second."""
        last, self._last = self._last, (now_s, runnable_s, applied)
        if last is None or (passed_s := now_s - last[0]) <= 0:
            return
        load, rate = (runnable_s - last[1]) / passed_s, (applied - last[2]) / passed_s
        is_busy = load >= BUSY and rate > 0
        if is_busy:
            self._busy_rate = rate
        is_calm = load < CALM or rate < self._busy_rate / 2
        self._checks = self._checks + 1 if (is_calm if self.is_on else is_busy) else 0
        if self._checks == (CALM_CHECKS if self.is_on else BUSY_CHECKS):
            self.is_on, self._checks = not self.is_on, 0


def runnable_s() -> float:
    """Return the seconds for which this thread has run or waited for a processor.

    The wait counts, because a CPU quota or a busy host can keep a loop far below a full core.
    """
    try:
        running_ns, waiting_ns, _ = _SCHEDSTAT.read_bytes().split()
    except OSError:  # the kernel does not report the wait
        return time.thread_time()
    return (int(running_ns) + int(waiting_ns)) / 1e9
