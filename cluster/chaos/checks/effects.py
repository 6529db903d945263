"""Sums the measured effects of a history's faults, and finds scheduled faults that had none."""

from collections import defaultdict
from collections.abc import Iterator, Mapping

import msgspec

from bitnexus.cluster.chaos.checks.case import Case
from bitnexus.cluster.chaos.history import FaultRecord, SkippedFault


class FaultTotals(msgspec.Struct, kw_only=True):
    """The totals of all faults of one kind."""

    effect: dict[str, int] = {}
    without_effect: int = 0
    skipped: int = 0

    def describe(self) -> str:
        missed = {"without effect": self.without_effect, "skipped": self.skipped}
        return describe_counts(self.effect | {name: n for name, n in missed.items() if n})


def total_effects(case: Case) -> dict[str, FaultTotals]:
    """Return the totals by kind of fault, in alphabetical order."""
    kinds: defaultdict[str, FaultTotals] = defaultdict(FaultTotals)
    for _, fault in case.every(FaultRecord):
        totals = kinds[fault.kind]
        totals.without_effect += fault.had_no_effect
        for name, count in fault.effect.items():
            totals.effect[name] = totals.effect.get(name, 0) + count
    for _, skipped in case.every(SkippedFault):
        kinds[skipped.kind].skipped += 1
    return dict(sorted(kinds.items()))


def missed_faults(case: Case) -> Iterator[str]:
    """Yield a note for each scheduled fault that was skipped or had no effect."""
    for _, skipped in case.every(SkippedFault):
        if skipped.is_scheduled:
            yield f"{skipped.kind} at {skipped.at_us / 1e6:.1f} s was skipped: {skipped.reason}"
    for _, fault in case.every(FaultRecord):
        if fault.is_scheduled and fault.had_no_effect:
            yield describe_no_effect(fault)


def describe_no_effect(fault: FaultRecord) -> str:
    targets = f" of {', '.join(fault.targets)}" if fault.targets else ""
    counts = describe_counts(fault.effect)
    return f"{fault.kind}{targets} at {fault.start_us / 1e6:.1f} s had no effect ({counts})"


def describe_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{name.replace('_', ' ')}: {count:,}" for name, count in counts.items())
