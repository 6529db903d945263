"""Measures the rate of applied transactions for the node's status."""

from collections import deque
from typing import Final

RATE_S: Final = 10.0
RATES: Final = 60
_SLACK_S: Final = 0.5
"""Half the time between two checks, so that an early check does not extend an interval."""


class ThroughputMeter:
    """Keeps the rate of applied transactions in each 10 s interval of the last ten minutes."""

    def __init__(self) -> None:
        self.rates: deque[float] = deque(maxlen=RATES)
        self._counted = 0
        self._counted_s: float | None = None

    def check(self, now_s: float, applied: int) -> None:
        """Record the total of applied transactions, about once a second."""
        if self._counted_s is None:
            self._counted, self._counted_s = applied, now_s
        elif (passed_s := now_s - self._counted_s) > RATE_S - _SLACK_S:
            self.rates.append(round((applied - self._counted) / passed_s, 1))
            self._counted, self._counted_s = applied, now_s
