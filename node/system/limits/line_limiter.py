"""Limits the rate of a log event that clients can cause at will."""

from typing import Final

MAX_LINES: Final = 10
PERIOD_S: Final = 10.0


class LineLimiter:
    """Admits `MAX_LINES` lines per period, and counts the others."""

    def __init__(self) -> None:
        self._period_end_s = 0.0
        self._lines = 0
        self._suppressed = 0

    def admit(self, now_s: float) -> int | None:
        """Return how many lines were suppressed before this line, or None to suppress it too."""
        if now_s >= self._period_end_s:
            self._period_end_s, self._lines = now_s + PERIOD_S, 0
        if self._lines == MAX_LINES:
            self._suppressed += 1
            return None
        self._lines += 1
        suppressed, self._suppressed = self._suppressed, 0
        return suppressed
