"""The event queue in virtual time, and the machines' clocks that are derived from it.

Events with the same time run in the order in which they were scheduled.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import Final

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND

WALL_US: Final = 1_700_000_000_000_000
"""The wall clock time of every machine at the start of a run."""


class EventQueue:
    """A queue of actions scheduled in virtual time, in microseconds."""

    def __init__(self) -> None:
        self.now_us = 0
        self.events = 0
        self._heap: list[tuple[int, int, Callable[[], object]]] = []
        self._planned = 0

    def at(self, due_us: int, action: Callable[[], object]) -> None:
        """Schedule `action` for `due_us`, or for now if that time has passed."""
        self._planned += 1
        heappush(self._heap, (max(due_us, self.now_us), self._planned, action))

    def after(self, delay_us: int, action: Callable[[], object]) -> None:
        self.at(self.now_us + delay_us, action)

    def run_until(self, end_us: int, *, stop: Callable[[], bool] | None = None) -> None:
        """Run the events due before `end_us`. Return early if `stop` returns True."""
        heap = self._heap
        while heap and heap[0][0] < end_us:
            if stop is not None and stop():
                return
            self.now_us, _, action = heappop(heap)
            self.events += 1
            action()
        self.now_us = max(self.now_us, end_us)


class Timers:
    """Scheduled actions that are cancelled together, such as the steps of one fault."""

    def __init__(self, queue: EventQueue) -> None:
        self._queue = queue
        self._is_cancelled = False

    def after(self, delay_us: int, action: Callable[[], object]) -> None:
        self._queue.after(delay_us, lambda: None if self._is_cancelled else action())

    def every(self, gap_us: int, action: Callable[[], object]) -> Timers:
        """Run `action` after each `gap_us`, and return these timers."""
        self.after(gap_us, lambda: (action(), self.every(gap_us, action)))
        return self

    def cancel(self) -> None:
        self._is_cancelled = True


class Clock:
    """A machine's clocks. `drift` is the fraction by which its monotonic clock runs fast."""

    def __init__(self, queue: EventQueue) -> None:
        self.drift = 0.0
        self.wall_offset_us = 0
        self._queue = queue
        self._booted_us = 0
        self._base_us = 0

    def boot(self, random: Random) -> None:
        self._booted_us = self._queue.now_us
        self._base_us = random.randrange(MICROS_PER_SECOND)

    def mono_us(self) -> int:
        elapsed_us = self._queue.now_us - self._booted_us
        return self._base_us + elapsed_us + int(elapsed_us * self.drift)

    def wall_us(self) -> int:
        return WALL_US + self._queue.now_us + self.wall_offset_us

    def wait_us(self, mono_us: int) -> int:
        """Return the virtual time until the monotonic clock reaches `mono_us`."""
        return int((mono_us - self.mono_us()) / (1 + self.drift)) + 1
