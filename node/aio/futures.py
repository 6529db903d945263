"""Helpers between callbacks and coroutines. Relies on asyncio alone."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

Value = TypeVar("Value")


async def cancelled(task: asyncio.Task[Value]) -> None:
    """Ends a task; its failure, if any, was taken by its done callback."""
    task.cancel()
    await asyncio.wait({task})


def resolver(future: asyncio.Future[Value]) -> Callable[[Value], None]:
    """A callback that resolves the future, unless its waiter has given up."""

    def resolve(value: Value) -> None:
        if not future.done():
            future.set_result(value)

    return resolve


class Waiters:
    """Coroutines that wait for the next `release`; one that is cancelled is forgotten."""

    def __init__(self) -> None:
        """Nobody waits."""
        self._futures: dict[asyncio.Future[None], None] = {}

    def __len__(self) -> int:
        """How many wait."""
        return len(self._futures)

    async def wait(self) -> None:
        """Waits for the next `release`."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures[future] = None
        try:
            await future
        finally:
            self._futures.pop(future, None)  # it may have been released since it was cancelled

    def release(self) -> None:
        """Wakes all of them, in the order in which they came."""
        for future in self._futures:
            if not future.done():
                future.set_result(None)
        self._futures.clear()
