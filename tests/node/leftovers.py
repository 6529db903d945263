"""Finds the objects that outlive a request if the garbage collector never runs."""

import asyncio
import gc
import time
import traceback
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
    ]
