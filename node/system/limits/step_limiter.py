"""Limits the number of steps per event-loop iteration, across all tasks.

Otherwise hundreds of tasks that become ready together would run in one iteration and delay
heartbeats.
"""

import asyncio
from collections import deque


class StepLimiter:
    """Allows a fixed number of steps per event-loop iteration, in FIFO order.

    Unlike `FairScheduler` it does not time the steps, which halves the cost for a thousand streams.
    """

    def __init__(self, per_turn: int) -> None:
        self._per_turn = self._left = per_turn
        self._is_due = False
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def take(self) -> None:
        """Wait until a step may run. Return at once if this iteration is below its limit."""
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
            if not turn.done():  # Otherwise the waiting task was cancelled.
                turn.set_result(None)
                self._left -= 1
        self._is_due = self._left < self._per_turn
        if self._is_due:
            loop.call_soon(self._begin, loop)
