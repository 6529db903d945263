"""Finds the objects that outlive a request if the garbage collector never runs."""

import asyncio
import gc
import queue
import time
import traceback
import weakref
from contextlib import contextmanager


@contextmanager
def without_collector():
    """Disable the collector, and hide all older objects from `leftovers`."""
    gc.collect(0)
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


async def leftovers(*kinds, timeout_s=20):
    """Wait until all new instances of `kinds` are freed. Describe the instances that remain."""
    end_s = time.monotonic() + timeout_s
    while (found := _describe(kinds)) and time.monotonic() < end_s:  # noqa: ASYNC110 - no event
        await asyncio.sleep(0.001)
    return found


def _describe(kinds):
    return [
        "".join(traceback.format_exception(one)) if isinstance(one, BaseException) else type(one)
        for one in gc.get_objects(generation=0)
        if issubclass(type(one), kinds)
        if type(one) is not queue.Empty  # an idle worker of a thread pool waits in its handler
    ]


class FreedProbe:
    """Detects whether a connection has been freed."""

    def __init__(self, connection):
        self._freed = asyncio.Event()
        self._watched = weakref.ref(connection, lambda _: self._freed.set())

    async def expect_freed(self):
        """Fail unless the connection is freed soon."""
        async with asyncio.timeout(4):
            await self._freed.wait()
