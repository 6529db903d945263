"""A latency histogram that costs one binary search per observation.

`prometheus_client.Histogram` takes two locks and scans its buckets, which the commit path cannot
afford. Only one thread may record observations in a histogram.
"""

from bisect import bisect_left
from typing import Final

BOUNDS_S: Final = (
    *(0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)
"""The inclusive upper bounds of the buckets. One more bucket counts longer durations."""


class Histogram:
    """Counts durations by bucket."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def observe(self, duration_s: float, count: int = 1) -> None:
        """Record `count` operations that each took `duration_s`."""
        self.counts[bisect_left(BOUNDS_S, duration_s)] += count
        self.sum_s += duration_s * count
