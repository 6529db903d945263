"""Checks for leaks: the trend of a node's memory and file descriptors between restarts.

The start of each process lifetime is ignored, because caches fill then. A trend is a violation if
it exceeds both the limit and a multiple of its standard error. The regression uses window means,
because consecutive samples are correlated and a burst of clients would otherwise resemble a leak.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from statistics import fmean, linear_regression
from typing import Final

import msgspec

from bitnexus.cluster.chaos.checks.case import Case, Numbered, RunRule
from bitnexus.cluster.chaos.history import FaultRecord, Observation
from bitnexus.cluster.checker.check import Tally

_WARM_UP: Final = 0.3
_MIN_MEANS: Final = 8
_MIN_SPAN_US: Final = 100_000_000
"""Shorter process lifetimes are not checked, because a new process is still filling its caches."""
_MEAN_OF_US: Final = 10_000_000
"""The averaging window. It is longer than the lifetime of the connections in a client burst."""
_CERTAINTY: Final = 5.0
"""The number of standard errors that a trend must exceed."""


class Trend(msgspec.Struct, frozen=True, kw_only=True):
    """The growth of one metric over one process lifetime, estimated by linear regression."""

    node: str
    what: str
    start_us: int
    end_us: int
    growth: float
    uncertainty: float
    """The standard error of the growth."""


def check_growth(tally: Tally, case: Case) -> list[Trend]:
    limits = case.header.limits
    trends = []
    for what, rule, limit, end_us in (
        ("rss_bytes", RunRule.MEMORY, limits.rss_growth_bytes, _load_end_us(case)),
        ("descriptors", RunRule.DESCRIPTORS, limits.descriptor_growth, math.inf),
    ):
        for life in _lives(case, end_us):
            trend = _trend(life, what)
            if trend is None:
                continue
            trends.append(trend)
            tally.looked[rule] += len(life)
            if trend.growth > max(limit, _CERTAINTY * trend.uncertainty):
                detail = f"{what} of {trend.node} grew by {trend.growth:,.0f} (limit: {limit:,})"
                tally.breach(rule, detail, lines=(life[0].number, life[-1].number))
    return trends


def _lives(case: Case, end_us: float) -> Iterator[list[Numbered[Observation]]]:
    """Yield the observations of each process lifetime until `end_us`, without its warm-up."""
    by_node: dict[str, list[Numbered[Observation]]] = {}
    for each in sorted(case.every(Observation), key=lambda each: each.line.at_us):
        if each.line.at_us <= end_us:
            by_node.setdefault(each.line.node, []).append(each)
    for node, seen in by_node.items():
        ends = [each.line.start_us for each in case.every(FaultRecord) if node in each.line.down]
        ends += [each.line.at_us for each in seen if not each.line.is_alive]
        ends.sort()
        alive = [(bisect_right(ends, each.line.at_us), each) for each in seen if each.line.is_alive]
        for _, group in groupby(alive, itemgetter(0)):
            life = [each for _, each in group]
            yield life[int(len(life) * _WARM_UP) :]


def _load_end_us(case: Case) -> float:
    """Return when the load ended. The run then reads each node's history, which fills caches."""
    if case.end is None or case.end.healing_us is None:
        return math.inf
    return max([case.end.healing_us, *(write.over_us for write in case.asked)])


def _trend(life: Sequence[Numbered[Observation]], what: str) -> Trend | None:
    """Fit a least-squares line. Return None if there are too few samples."""
    seen = [
        (each.line.at_us, value) for each in life if (value := getattr(each.line, what)) is not None
    ]
    span = seen[-1][0] - seen[0][0] if seen else 0
    points = [_mean(list(part)) for _, part in groupby(seen, lambda one: one[0] // _MEAN_OF_US)]
    count = len(points)
    if count < _MIN_MEANS or span < _MIN_SPAN_US:
        return None
    times, values = zip(*points, strict=True)
    slope, start = linear_regression(times, values)
    rest = sum((value - start - slope * time) ** 2 for time, value in points)
    middle = fmean(times)
    error = math.sqrt(rest / (count - 2) / sum((time - middle) ** 2 for time in times))
    return Trend(
        node=life[0].line.node,
        what=what,
        start_us=seen[0][0],
        end_us=seen[-1][0],
        growth=slope * span,
        uncertainty=error * span,
    )


def _mean(points: list[tuple[int, int]]) -> tuple[float, float]:
    return fmean(x for x, _ in points), fmean(y for _, y in points)
