"""The clock of an in-memory ledger. It follows the system clock, which a test may replace."""

import logging
import time

from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.runtime.loop import MICROS_PER_SECOND, NANOS_PER_MICRO


class LedgerClock:
    """Follows the system clock forward but never backward, because block times cannot decrease."""

    def __init__(self) -> None:
        self.is_running = False
        """False while the node starts, so that a test can still choose any date after 1970."""
        self.ahead_us = 0
        """The sum of all calls of `advance`."""
        self._now_us = self._last_us = self._highest_us = 1  # Raft reads 0 as an unknown time

    def now_us(self) -> int:
        """Return the Unix time for blocks."""
        if self.is_running:
            self._follow(time.time_ns() // NANOS_PER_MICRO)
        return self._now_us + self.ahead_us

    def _follow(self, system_us: int) -> None:
        if system_us < self._last_us - MICROS_PER_SECOND:
            logging.getLogger("bitnexus").warning(
                "The system clock moved backward, but the in-memory ledger continues from %s. To "
                "record earlier times, set the clock before the ledger's first call.",
                time_text(self._now_us + self.ahead_us),
            )
        # The return from a date in the past does not count as elapsed time.
        since_us = self._highest_us if system_us >= self._highest_us else self._last_us
        self._now_us += max(0, system_us - since_us)
        self._last_us, self._highest_us = system_us, max(system_us, self._highest_us)
