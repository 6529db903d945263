"""Measures whether work yields to the event loop by counting loop iterations."""

import asyncio


async def turns_during(work):
    """Return the number of event-loop iterations during `work`, and its result."""
    turns = 0

    async def take_turns():
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    other = asyncio.create_task(take_turns())
    result = await work
    other.cancel()
    return turns, result
