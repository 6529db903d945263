"""Deadlines for many items, with one timer for the earliest.

Nearly all end long before their deadline. A timer for each would have to be stopped, or would wake
the loop for nothing. Relies on the asyncio loop for the time.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator

Item = TypeVar("Item", bound="Hashable")

GRAIN_S: Final = 0.01
"""How much later than asked for something may end."""
LONGEST_S: Final = 1e8
"""Three years: who waits for ever is told then."""


class Deadlines(Generic[Item]):
    """What is under way. Lives on one asyncio loop."""

    def __init__(self, end: Callable[[Item], None]) -> None:
        """`end` is called with what has reached its deadline."""
        self._end = end
        self._grain_of: dict[Item, int] = {}
        self._due: dict[int, dict[Item, None]] = {}
        """What ends in each grain of time, in the order of its beginning."""
        self._timer: tuple[int, asyncio.TimerHandle] | None = None
        """With its grain, before which nothing ends."""

    def __iter__(self) -> Iterator[Item]:
        """All that is under way."""
        return iter(self._grain_of)

    def add(self, item: Item, timeout_s: float) -> None:
        """Begins to wait for the end of something."""
        grain = int((asyncio.get_running_loop().time() + min(timeout_s, LONGEST_S)) / GRAIN_S) + 1
        self._due.setdefault(grain, {})[item] = None
        self._grain_of[item] = grain
        if self._timer is None or grain < self._timer[0]:
            self._wake_at(grain)

    def discard(self, item: Item) -> None:
        """It has ended by itself; harmless where it is not under way."""
        grain = self._grain_of.pop(item, None)
        if grain is not None and item in self._due.get(grain, ()):
            del self._due[grain][item]
            if not self._due[grain]:
                del self._due[grain]

    def _wake_at(self, grain: int) -> None:
        if self._timer is not None:
            self._timer[1].cancel()
        timer = asyncio.get_running_loop().call_at(grain * GRAIN_S, self._end_due, grain)
        self._timer = grain, timer

    def _end_due(self, grain: int) -> None:
        """Ends what is due; one caller's fault is told of once all have heard."""
        through = max(grain, int(asyncio.get_running_loop().time() / GRAIN_S))
        grains = sorted(one for one in self._due if one <= through)
        due = [item for one in grains for item in self._due.pop(one)]
        self._timer = None
        if self._due:
            self._wake_at(min(self._due))
        with ExitStack() as ending:
            for item in reversed(due):
                ending.callback(self._end_if_open, item)

    def _end_if_open(self, item: Item) -> None:
        if item in self._grain_of:  # the end of another one may have discarded it
            self._end(item)
