"""Computes ratios: this ledger against other stores, and between runs.

A ratio above 1 always means better, whether higher or lower values are better for the measure.
"""

import math
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from bitnexus.cluster.bench.figures import Figure, Measure, Result, Workload
from bitnexus.cluster.bench.plan import LEDGER

NOISE: Final = 0.05
"""Relative differences up to this size also occur between two runs of the same commit."""

AS_PLAIN: Final = {
    Workload.TRANSFER_SEQUENTIAL: Workload.SEQUENTIAL,
    Workload.TRANSFER_64: Workload.SINGLE_64,
    Workload.TRANSFER_HOT: Workload.SINGLE_64,
    Workload.TRANSFER_BATCHED: Workload.BATCHED,
}
"""The workload of plain records with which each transfer workload is compared."""
PLAIN_RECORDS: Final = "our plain records"


@dataclass(frozen=True, slots=True)
class PeerRatio:
    """The factor by which this ledger's figure is better than another store's."""

    ours: Figure
    theirs: Figure
    ratio: float


@dataclass(frozen=True, slots=True)
class Comparison:
    before: Figure
    after: Figure
    ratio: float
    """The factor by which `after` is better than `before`."""

    @property
    def verdict(self) -> str:
        if self.ratio > 1 + NOISE:
            return "better"
        return "worse" if self.ratio < 1 - NOISE else "same"


def peers_of(result: Result) -> list[PeerRatio]:
    """Compare this ledger with each other store, and its transfers with its plain records.

    The ratios are sorted by workload and measure.
    """
    ours = {(one.workload, one.measure): one for one in result.figures if one.subject == LEDGER}
    ratios = []
    for (workload, measure), transfers in ours.items():
        if workload in AS_PLAIN and (plain := ours.get((AS_PLAIN[workload], measure))):
            ratio = times_better(transfers, transfers.value, plain.value)
            ratios.append(PeerRatio(transfers, replace(plain, subject=PLAIN_RECORDS), ratio))
    for theirs in result.figures:
        own = ours.get((theirs.workload, theirs.measure))
        if theirs.subject != LEDGER and own is not None:
            ratios.append(PeerRatio(own, theirs, times_better(own, own.value, theirs.value)))
    workloads, measures = list(Workload), list(Measure)
    return sorted(
        ratios,
        key=lambda one: (workloads.index(one.ours.workload), measures.index(one.ours.measure)),
    )


def headlines(ratios: list[PeerRatio]) -> list[PeerRatio]:
    """Keep one measure per workload: throughput if available, otherwise the first."""
    chosen: dict[Workload, Measure] = {}
    for one in ratios:
        workload, measure = one.ours.workload, one.ours.measure
        if workload not in chosen or measure is Measure.PER_S:
            chosen[workload] = measure
    return [one for one in ratios if chosen[one.ours.workload] is one.ours.measure]


def compare(before: Result, after: Result) -> list[Comparison]:
    """Compare the figures that both runs measured under the same conditions, in `after` order."""
    earlier = {_key(one): one for one in before.figures}
    return [
        Comparison(earlier[_key(one)], one, times_better(one, one.value, earlier[_key(one)].value))
        for one in after.figures
        if _key(one) in earlier
    ]


def times_better(figure: Figure, value: float, other: float) -> float:
    """Return the factor by which `value` is better than `other`. Division by 0 gives infinity."""
    above, below = (value, other) if figure.measure.is_better_higher else (other, value)
    if above == below:
        return 1.0
    return above / below if below else math.inf


def _key(figure: Figure) -> tuple[str, ...]:
    return figure.subject, figure.workload, figure.measure, figure.note
