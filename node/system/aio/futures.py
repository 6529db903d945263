"""Helpers that connect callbacks with coroutines."""

import asyncio
from collections.abc import Callable


async def cancelled[Value](task: asyncio.Task[Value]) -> None:
    """Cancel a task and wait for it to finish, without raising its exception."""
    task.cancel()
    await asyncio.wait({task})


async def uninterrupted[Value](work: Callable[[], Value]) -> Value:
    """Run `work` in a thread. A cancellation waits for it, so its resources can be closed."""
    running = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(running)
    finally:
        await asyncio.wait({running})


def resolver[Value](future: asyncio.Future[Value]) -> Callable[[Value], None]:
    """Return a callback that sets the future's result, unless the future is already done."""

    def resolve(value: Value) -> None:
        if not future.done():
            future.set_result(value)

    return resolve


class Waiters:
    """A set of coroutines that wait for the next call of `release`."""

    def __init__(self) -> None:
        self._futures: dict[asyncio.Future[None], None] = {}

    def __len__(self) -> int:
        """Return the number of waiting coroutines."""
        return len(self._futures)

    async def wait(self) -> None:
        """Wait for the next call of `release`."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures[future] = None
        try:
            await future
        finally:
            self._futures.pop(future, None)  # `release` may have removed it already.

    def release(self) -> None:
        """Wake all waiting coroutines in arrival order."""
        for future in self._futures:
            if not future.done():
                future.set_result(None)
        self._futures.clear()
