"""The plan of a benchmark run, and the recorder that collects its results."""

import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from statistics import median
from typing import Final

from bitnexus.cluster.bench.figures import Figure, Measure, Skipped, Subject, Workload

type Trial = Mapping[Measure, float]
"""The values measured in one round."""

LEDGER: Final = "bitnexus"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Which workloads to run and for how long. The defaults are for a full run."""

    seconds: float = 5.0
    """Duration of each round."""
    rounds: int = 3
    """Number of rounds to take the median of."""
    workloads: frozenset[Workload] = frozenset(Workload)
    failovers: int = 20
    python: str = sys.executable
    """The interpreter whose installation runs the nodes under load."""
    subject: str = LEDGER
    """The name of that installation in the results."""

    def only(self, workloads: Iterable[Workload]) -> Plan:
        """Return the part of the plan that is among these workloads."""
        return replace(self, workloads=self.workloads.intersection(workloads))

    def wants(self, *workloads: Workload) -> bool:
        return not self.workloads.isdisjoint(workloads)


QUICK: Final = Plan(seconds=1.0, rounds=1, failovers=3)
"""A smoke test. It is too short for meaningful results."""


def make_plan(
    *,
    quick: bool,
    seconds: float | None,
    rounds: int | None,
    only: Collection[Workload] | None = None,
) -> Plan:
    """Return the full or quick plan with the command-line overrides applied."""
    plan = QUICK if quick else Plan()
    return replace(
        plan,
        seconds=seconds or plan.seconds,
        rounds=rounds or plan.rounds,
        workloads=frozenset(only or plan.workloads),
    )


@dataclass(slots=True)
class Recorder:
    """Collects the figures of each round, and sends a progress line to `report` for each step."""

    report: Callable[[str], None]
    subjects: list[Subject] = field(default_factory=list)
    figures: list[Figure] = field(default_factory=list)
    skipped: list[Skipped] = field(default_factory=list)

    def add(
        self, subject: str, workload: Workload, values: Mapping[Measure, float], note: str = ""
    ) -> None:
        for measure, value in values.items():
            self.figures.append(Figure(subject, workload, measure, value, note))

    def skip(self, what: str, why: str) -> None:
        self.report(f"{what}: skipped: {why}")
        self.skipped.append(Skipped(what, why))

    def wanted(self, plan: Plan, workloads: Collection[Workload]) -> Iterator[Workload]:
        """Yield the workloads that the plan includes, reporting each as it starts."""
        for workload in workloads:
            if plan.wants(workload):
                self.report(workload.value)
                yield workload


def merge(figures: Iterable[Figure]) -> list[Figure]:
    """Combine each figure's rounds into their median, or their maximum for a worst-case measure."""
    rounds: defaultdict[tuple[str, Workload, Measure, str], list[float]] = defaultdict(list)
    for one in figures:
        rounds[one.subject, one.workload, one.measure, one.note].append(one.value)
    return [
        Figure(*key[:3], max(values) if key[2] is Measure.WORST_MS else median(values), key[3])
        for key, values in rounds.items()
    ]
