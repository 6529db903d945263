"""Collects cyclic garbage when the memory of the process has grown.

Python's collector counts objects instead of bytes, so a few thousand cycles that each hold a large
request would never start a collection. Requests leave no known cycles, and this is the backstop.
"""

import asyncio
import gc
import mmap
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from bitnexus.node.system.allocator import release_freed_memory
from bitnexus.node.system.log import get_logger

GROWTH_BYTES: Final = 64 << 20
CHECK_INTERVAL_S: Final = 0.2
MAX_TIME_SHARE: Final = 0.02
"""The largest share of the time that collections take if the memory keeps rising and falling."""

_log = get_logger("node")


class GrowthCollector:
    """Collects when the memory is `GROWTH_BYTES` above its minimum since the last collection."""

    def __init__(self, used_bytes: Callable[[], int]) -> None:
        self._used_bytes = used_bytes
        self._least_bytes = used_bytes()

    def check(self) -> float:
        """Collect if the memory has grown. Return the seconds until the next check."""
        used_bytes = self._used_bytes()
        self._least_bytes = min(self._least_bytes, used_bytes)
        if used_bytes < self._least_bytes + GROWTH_BYTES:
            return CHECK_INTERVAL_S
        began_s = time.thread_time()
        objects = gc.collect()
        release_freed_memory()  # otherwise each collection would start from a higher level
        used_s, self._least_bytes = time.thread_time() - began_s, self._used_bytes()
        _log.info(
            "garbage_collected",
            objects=objects,
            before_mib=used_bytes >> 20,
            after_mib=self._least_bytes >> 20,
            cpu_ms=round(used_s * 1_000),
        )
        return max(CHECK_INTERVAL_S, used_s / MAX_TIME_SHARE)


def collect_on_growth() -> None:
    """Check the memory for the life of the running event loop. Do nothing without Linux's /proc."""
    try:  # The file stays open, so that checks work when the process is out of descriptors.
        statm = os.open("/proc/self/statm", os.O_RDONLY)
    except OSError:
        return
    collector = GrowthCollector(partial(_anonymous_bytes, statm))

    def check() -> None:
        asyncio.get_running_loop().call_later(collector.check(), check)

    check()


def _anonymous_bytes(statm: int) -> int:
    _, resident, shared, *_ = map(int, os.pread(statm, 256, 0).split())
    return (resident - shared) * mmap.PAGESIZE
