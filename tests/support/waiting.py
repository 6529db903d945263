"""Waits for a state that has no event, such as an alarm or a file of another process.

Each wait returns the condition's first true value, and quotes the condition after a timeout.
"""

import asyncio
import inspect
import time

TIMEOUT_S = 120


def block_until(condition, *, timeout_s=TIMEOUT_S, every_s=0.05):
    """Poll `condition`, and block the thread in between."""
    deadline_s = time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < deadline_s, _timed_out(condition)
        time.sleep(every_s)
    return value


async def until(condition, *, timeout_s=TIMEOUT_S, every_s=0.05):
    """Poll `condition`, which may be async. The pauses double until they reach `every_s`."""
    deadline_s, pause_s = time.monotonic() + timeout_s, every_s / 64
    while True:
        value = condition()
        if inspect.iscoroutine(value):
            value = await asyncio.wait_for(value, TIMEOUT_S)
        if value:
            return value
        assert time.monotonic() < deadline_s, _timed_out(condition)
        await asyncio.sleep(pause_s := min(2 * pause_s, every_s))


async def spin_until(condition):
    """Check `condition` in every event-loop iteration, so that no brief state is missed."""
    return await until(condition, every_s=0)


def _timed_out(condition):
    source = inspect.getsource(condition).strip() if inspect.isfunction(condition) else condition
    return f"timed out waiting for: {source}"
