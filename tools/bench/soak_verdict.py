"""Decides whether the memory, descriptors and latency of a soak test have levelled off.

The last third of a run is compared with the second third, in which all bounded caches are full.
The limit of a latency rises as much as a reference task has slowed, because processors drift.
"""

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple


class _Limit(NamedTuple):
    summary: Callable[[list[float]], float]
    factor: float
    margin: float
    margin_per_minute: float = 0
    is_latency: bool = False


REFERENCE: Final = "task µs"
_LIMITS: Final = {
    # Memory is a sawtooth, because the transfer cache evicts a whole generation at once.
    "MiB": _Limit(max, 1.03, 3),
    # The indexes keep their page tables up to 2 GiB. With the chain, they grow 26 KiB a minute.
    "KiB": _Limit(median, 1, 0, 16),
    "fds": _Limit(median, 1, 2),
    # A cost that is proportional to the chain's length grows by a factor of 5/3.
    "p50": _Limit(median, 1.3, 2, is_latency=True),
    "p99": _Limit(median, 1.5, 10, is_latency=True),
}


def find_growth(rows: Sequence[Mapping[str, float]]) -> list[str]:
    """Describe each column that still grows. The last word of a column's name selects its limit."""
    third, findings = len(rows) // 3, []

    def thirds(column: str, summary: Callable[[list[float]], float]) -> list[float]:
        values = [row[column] for row in rows]
        return [summary(values[-2 * third : -third]), summary(values[-third:])]

    task_before, task_after = thirds(REFERENCE, median)
    slowdown = max(1, task_after / task_before)
    for column in rows[0]:
        if limit := _LIMITS.get(column.split()[-1]):
            before, after = thirds(column, limit.summary)
            factor = limit.factor * (slowdown if limit.is_latency else 1)
            if not after:
                findings.append(f"{column} did not get a sample in the last third of the run")
            elif after > before * factor + limit.margin + limit.margin_per_minute * third:
                findings.append(f"{column} did not level off: {before:.1f}, then {after:.1f}")
    return findings
