"""Measures the time and memory that all descendants of this process use during one job."""

import os
import resource
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from bitnexus.cluster.bench.processes import cpu_s, is_idle, own_memory_mib, with_children

_SAMPLE_S: Final = 0.05
_SETTLE_SAMPLES: Final = 15


@dataclass
class Cost:
    """The figures of one job. `size` is the size of its result in bytes."""

    cpu_s: float = 0
    elapsed_s: float = 0
    memory_mib: float = 0
    """The highest sample of anonymous memory, which excludes mapped files."""
    size: int = 0


@contextmanager
def measured() -> Iterator[Cost]:
    """Yield a `Cost`, whose times and memory are set at the end of the `with` block."""
    cost, done = Cost(), threading.Event()

    def sample() -> None:
        is_last = False
        while not is_last:
            is_last = done.wait(_SAMPLE_S)
            cost.memory_mib = max(cost.memory_mib, own_memory_mib(_descendants()))

    sampler = threading.Thread(target=sample, name="memory sampler")
    sampler.start()
    try:
        before_s, started = _cpu_s(), time.perf_counter()
        yield cost
        cost.elapsed_s, cost.cpu_s = time.perf_counter() - started, _cpu_s() - before_s
    finally:
        done.set()
        sampler.join()


def settle() -> None:
    """Wait until a node has no background work left, for a few seconds at most."""
    for _ in range(_SETTLE_SAMPLES):
        if is_idle([os.getpid()], seconds=0.2, max_share=0.04):
            return


def _descendants() -> list[int]:
    return with_children([os.getpid()])[1:]


def _cpu_s() -> float:
    """Return the CPU time of running and exited descendants."""
    exited = resource.getrusage(resource.RUSAGE_CHILDREN)
    return exited.ru_utime + exited.ru_stime + cpu_s(_descendants())
