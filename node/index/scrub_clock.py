"""Schedules scrubbing between the node's requests.

The node's requests always have priority. The configured rate is an upper bound. The pause after
each slice is also proportional to the slice's duration, so scrubbing uses only a small share of a
CPU, and less on a busy machine. The share grows if a pass would take longer than `PASS_S`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from bitnexus.node.index.scrubber import Scrubber

FIRST_PAUSE_S: Final = 10.0
"""The delay before the first pass, so that startup is not slowed. `pause_s` can shorten it."""
LEAST_REST_S: Final = 0.02
"""The minimum pause after a slice at any rate, which leaves time for the node's requests."""
RESTS: Final = 50
"""The usual pause after a slice, as a multiple of the slice's duration."""
MIN_RESTS: Final = 3
"""The same multiple for a chain that is too long to be scrubbed within `PASS_S`."""
PASS_S: Final = 7 * 86_400
REPORT_S: Final = 1.0
"""The interval between progress reports."""
_MEGABYTE: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class ScrubPace:
    """The scrubber's read rate and its pause between passes. A rate of 0 disables scrubbing."""

    mb_per_s: float = 0.0
    pause_s: float = 0.0


NO_SCRUB: Final = ScrubPace()


class ScrubClock:
    """Rate-limits the scrubber."""

    def __init__(self, scrubber: Scrubber, pace: ScrubPace) -> None:
        self._scrubber = scrubber
        self._pace = pace
        self._due_s: float | None = None
        self._reported_s = self._worked_s = 0.0

    def wait_s(self, now_s: float) -> float | None:
        """Return the time until the next slice is due, or None if scrubbing is disabled."""
        if not self._pace.mb_per_s:
            return None
        if self._due_s is None:
            self._due_s = now_s + min(FIRST_PAUSE_S, self._pace.pause_s)
        return max(0.0, self._due_s - now_s)

    def step(self, clock: Callable[[], float]) -> bool:
        """Scrub one slice and schedule the next. Return True if a progress report is due."""
        started_s = clock()
        size_bytes = self._scrubber.step()
        now_s = clock()
        rest_s = size_bytes / _MEGABYTE / self._pace.mb_per_s if size_bytes else self._pace.pause_s
        worked_s = now_s - started_s
        # A single slow slice, which may have imported a module, must not cause a long pause.
        usual_s, self._worked_s = min(worked_s, self._worked_s), worked_s
        spare_s = min(RESTS * usual_s, PASS_S * self._scrubber.slice_share - worked_s)
        self._due_s = now_s + max(rest_s, spare_s, MIN_RESTS * worked_s, LEAST_REST_S)
        if size_bytes and now_s < self._reported_s + REPORT_S:
            return False
        self._reported_s = now_s
        return True
