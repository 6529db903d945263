"""Measures how long a node waits for its disk and for a processor.

The event loop is sampled at random times. A periodic timer could fall into step with the period of
a CPU quota, and would then never be late. The node's own work does not count as waiting, because a
leader always works more than its followers.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from random import Random
from statistics import fmean, median
from typing import Final, NamedTuple

from bitnexus.node.peers.report import Delays

MAX_SAMPLE_PAUSE_S: Final = 0.2
WINDOW_S: Final = 3.0
"""The period over which the delays of the event loop are averaged."""
BUSY_SHARE: Final = 0.4
"""A process that uses more than this share of a core is busy, and does not count as throttled."""
STALL_BUDGET_US: Final = 4_000_000
"""Covers one stall of 3 s, and the shorter stalls in which the node works off the backlog."""
REFILL_US_PER_S: Final = 100_000
FAST_REFILL_US_PER_S: Final = 500_000
"""At this rate, only a member that is stalled for most of the time spends its budget."""
STALLING_US: Final = 1_000_000
"""A member that has spent this much of its stall budget counts as stalling."""
_SECOND_US: Final = 1_000_000


class _Sample(NamedTuple):
    at_s: float
    late_s: float
    cpu_s: float


class DelayMeter:
    """Computes the `Delays` of one node."""

    def __init__(self, *, stall_us: int) -> None:
        """A delay of the event loop counts as a stall from `stall_us`."""
        self.stalled_us = 0
        """The spent part of the stall budget."""
        self.stuck_us = 0
        """The spent part of a second budget, which refills at the fast rate."""
        self.last_stall_us = 0
        """The delay of the last sample if it was a stall, or 0."""
        self._stall_us = stall_us
        self._samples: deque[_Sample] = deque()
        self._disk_us = self._sync_us = 0

    async def run(self, random: Random, on_sample: Callable[[], None]) -> None:
        """Sample the event loop until cancelled."""
        while True:
            pause_s = random.uniform(0, MAX_SAMPLE_PAUSE_S)
            due_s = time.monotonic() + pause_s
            await asyncio.sleep(pause_s)
            now_s = time.monotonic()
            self.record(now_s, late_s=max(0, now_s - due_s), cpu_s=time.process_time())
            on_sample()

    def record(self, now_s: float, *, late_s: float, cpu_s: float) -> None:
        """Record how late a timer fired, and the total CPU time of the process."""
        samples = self._samples
        passed_s, late_us = now_s - samples[-1].at_s if samples else 0, int(late_s * _SECOND_US)
        self.last_stall_us = late_us if late_us >= self._stall_us else 0
        self.stalled_us = self._spend(self.stalled_us - passed_s * REFILL_US_PER_S)
        self.stuck_us = self._spend(self.stuck_us - passed_s * FAST_REFILL_US_PER_S)
        samples.append(_Sample(now_s, late_s, cpu_s))
        while samples[0].at_s < now_s - WINDOW_S:
            samples.popleft()

    def measure(self, save_waits_s: deque[float], sync_us: int) -> Delays:
        """Return the current delays, and empty `save_waits_s`, which another thread fills.

        `sync_us` is the duration of the last test write, which replaces the saves of an idle node.
        """
        if waits_s := [save_waits_s.popleft() for _ in range(len(save_waits_s))]:
            self._disk_us = max(0, int(median(waits_s) * _SECOND_US))
        elif sync_us != self._sync_us:
            self._disk_us = sync_us
        self._sync_us = sync_us
        return Delays(self._disk_us, self._loop_us(), self.stalled_us)

    def _spend(self, spent_us: float) -> int:
        return min(max(0, int(spent_us)) + self.last_stall_us, STALL_BUDGET_US)

    def _loop_us(self) -> int:
        if not self._samples:
            return 0
        first, last = self._samples[0], self._samples[-1]
        is_busy = last.cpu_s - first.cpu_s > BUSY_SHARE * (last.at_s - first.at_s)
        if is_busy and self.stalled_us < STALLING_US:
            return 0
        return int(fmean(one.late_s for one in self._samples) * _SECOND_US)
