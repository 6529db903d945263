"""Waits for a state of a real node that has no event."""

import asyncio


async def until(condition):
    async with asyncio.timeout(120):
        while not condition():  # noqa: ASYNC110 - the state has no event
            await asyncio.sleep(0.05)
