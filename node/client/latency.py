"""Summarizes the latencies of a client's current node in windows of about one second."""

from __future__ import annotations

from typing import Final

import msgspec

SLOW_S: Final = 0.025
"""A healthy node nearby responds faster."""
_WINDOW_S: Final = 1.0
_WINDOW_CALLS: Final = 4
_MIN_SLOW_CALLS: Final = 3


class LatencyWindow(msgspec.Struct):
    """The latencies of consecutive responses of one node."""

    node: int
    began: float
    calls: int = 0
    total_s: float = 0.0
    slow_calls: int = 0
    slow_s: float = 0.0

    def add(self, took_s: float) -> None:
        """Record the latency of one response."""
        self.calls += 1
        self.total_s += took_s
        if took_s >= SLOW_S:
            self.slow_calls += 1
            self.slow_s += took_s

    def is_complete(self, now: float) -> bool:
        """Return True if the window is long enough to judge the node."""
        return self.calls >= _WINDOW_CALLS and now - self.began >= _WINDOW_S

    def is_slow(self) -> bool:
        """Return True if slow calls took most of the time. A throttled node has fast calls too."""
        return self.slow_calls >= _MIN_SLOW_CALLS and self.slow_s > self.total_s / 2

    @property
    def mean_s(self) -> float:
        """The mean latency."""
        return self.total_s / self.calls
