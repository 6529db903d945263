"""Closed-loop load functions and latency statistics.

Percentiles use the nearest-rank method, without interpolation.
"""

import gc
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from random import Random
from typing import Self

from bitnexus.cluster.bench.figures import Measure


def percentile(ascending: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of a non-empty sorted sequence."""
    assert ascending, "no values to take a percentile of"
    assert 0 < fraction <= 1
    return ascending[math.ceil(fraction * len(ascending)) - 1]


@dataclass(frozen=True, slots=True)
class Timings:
    """The count, throughput and latency percentiles of a series of operations."""

    count: int
    per_s: float
    p50_ms: float
    p99_ms: float

    @classmethod
    def of(cls, latencies_s: Iterable[float], *, elapsed_s: float | None = None) -> Self:
        """Summarize latencies. Without `elapsed_s`, the operations are assumed to be sequential."""
        ascending = sorted(latencies_s)
        return cls(
            count=len(ascending),
            per_s=len(ascending) / (sum(ascending) if elapsed_s is None else elapsed_s),
            p50_ms=1_000 * percentile(ascending, 0.5),
            p99_ms=1_000 * percentile(ascending, 0.99),
        )

    def prolonged(self, more_s: float) -> Self:
        """Return a copy whose throughput includes `more_s` of work done after the last response."""
        elapsed_s = self.count / self.per_s + more_s
        return replace(self, per_s=self.count / elapsed_s)

    def sustained(self, cpu_s: float, *, nodes: int) -> Self:
        """Like `prolonged`, for CPU time that each node spends on at most one core."""
        return self.prolonged(cpu_s / min(nodes, len(os.sched_getaffinity(0))))

    def measures(self, *, batch: int = 1, used_s: float | None = None) -> dict[Measure, float]:
        """Convert to a round's measures, for `batch` transactions per call and `used_s` of CPU."""
        measures = {
            Measure.PER_S: batch * self.per_s,
            Measure.P50_MS: self.p50_ms,
            Measure.P99_MS: self.p99_ms,
        }
        if used_s is not None:
            thousands = batch * self.count / 1_000
            measures[Measure.CPU_MS_PER_1000] = 1_000 * used_s / thousands
        return measures


def poisson(rate_per_s: float, seconds: float, random: Random) -> Iterator[float]:
    """Yield the arrival times of a Poisson process, in ascending order, up to `seconds`."""
    moment = random.expovariate(rate_per_s)
    while moment < seconds:
        yield moment
        moment += random.expovariate(rate_per_s)


@contextmanager
def no_collection() -> Iterator[None]:
    """Suspend the cycle collector, which would traverse the live objects many times."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def repeat(work: Callable[[], object], seconds: float) -> list[float]:
    """Call `work` repeatedly for `seconds`, and return the duration of each call."""
    latencies_s: list[float] = []
    started = now = time.perf_counter()
    while now - started < seconds:
        work()
        later = time.perf_counter()
        latencies_s.append(later - now)
        now = later
    return latencies_s
