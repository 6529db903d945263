"""The backoff rule of resends and block repair.

The delay doubles after each attempt, up to a cap. Progress or a reconnection ends it, because a
delay that outlasts its cause stalls a healthy cluster. The cap only bounds the wait if neither is
observed.
"""

from dataclasses import dataclass
from typing import Final

MAX_BACKOFF_US: Final = 64_000_000


@dataclass(slots=True)
class Backoff:
    """The time of the next attempt. A new or reset backoff is due immediately."""

    due_us: int = 0
    delay_us: int = 0
    """The length of the current delay, or 0 before the first delay."""

    def extend(self, now_us: int, first_us: int, max_us: int = MAX_BACKOFF_US) -> None:
        """Start the next delay, which is `first_us` or twice the last delay, up to `max_us`."""
        self.delay_us = min(2 * self.delay_us or first_us, max_us)
        self.due_us = now_us + self.delay_us

    def reset(self) -> None:
        """End the current delay, and start again with the first delay."""
        self.due_us = self.delay_us = 0
