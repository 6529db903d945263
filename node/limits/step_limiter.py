"""Limits the number of steps in each turn of the event loop, across all tasks.

Hundreds of tasks that become ready at one moment would all run in one turn of the loop, and
heartbeats would wait for the last of them. `fair_turns` measures the time of each step and serves
sources in turn; this only counts. Relies on the asyncio loop that it is on.
"""

from __future__ import annotations

import asyncio
from collections import deque


class StepLimiter:
    """So many steps in each turn of the loop; first come, first served.

    It counts where `fair_turns` measures: for a thousand streams that takes half the time.
    """

    def __init__(self, per_turn: int) -> None:
        self._per_turn = self._left = per_turn
        self._is_due = False
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def take(self) -> None:
        """Return when it is this task's turn: at once, unless many came before it."""
        loop = asyncio.get_running_loop()
        if not self._is_due:
            self._is_due = True
            loop.call_soon(self._begin, loop)
        if self._left and not self._waiting:
            self._left -= 1
            return
        turn: asyncio.Future[None] = loop.create_future()
        self._waiting.append(turn)
        await turn

    def _begin(self, loop: asyncio.AbstractEventLoop) -> None:
        self._left = self._per_turn
        while self._left and self._waiting:
            turn = self._waiting.popleft()
            if not turn.done():  # else whoever waited has gone
                turn.set_result(None)
                self._left -= 1
        self._is_due = self._left < self._per_turn
        if self._is_due:
            loop.call_soon(self._begin, loop)
