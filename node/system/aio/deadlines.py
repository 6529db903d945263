"""Tracks deadlines for many items with a single timer.

Almost all items finish long before their deadline, so a timer per item would be wasted work.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterator
from contextlib import ExitStack
from typing import Final

GRAIN_S: Final = 0.01
"""The timer resolution. An item may expire late by up to this interval."""
LONGEST_S: Final = 1e8
"""The longest timeout, about three years. Longer timeouts are clamped to it."""


class Deadlines[Item: Hashable]:
    """A set of items with deadlines. Use it from one event loop only."""

    def __init__(self, end: Callable[[Item], None]) -> None:
        """Create an empty set. The callback `end` is called with each item that expires."""
        self._end = end
        self._grain_of: dict[Item, int] = {}
        self._due: dict[int, dict[Item, None]] = {}
        """The items that expire in each interval of `GRAIN_S`, in insertion order."""
        self._timer: tuple[int, asyncio.TimerHandle] | None = None
        """The pending timer and its interval. No item expires earlier."""

    def __iter__(self) -> Iterator[Item]:
        """Iterate over the pending items."""
        return iter(self._grain_of)

    def add(self, item: Item, timeout_s: float) -> None:
        """Add an item that expires after `timeout_s`."""
        grain = int((asyncio.get_running_loop().time() + min(timeout_s, LONGEST_S)) / GRAIN_S) + 1
        self._due.setdefault(grain, {})[item] = None
        self._grain_of[item] = grain
        if self._timer is None or grain < self._timer[0]:
            self._wake_at(grain)

    def discard(self, item: Item) -> None:
        """Remove an item, if present, so that it does not expire."""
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
        """Expire all due items. An exception in a callback is re-raised after the others run."""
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
        if item in self._grain_of:  # An earlier callback may have discarded it.
            self._end(item)
