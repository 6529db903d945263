"""Draws the timeline of a run: throughput, latency, faults and node roles.

Time is divided into a fixed number of slots, so the operation counts take constant memory.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Final

from bitnexus.cluster.chaos.history import (
    AnyLine,
    FaultRecord,
    HistoryError,
    Observation,
    Operation,
    Outcome,
    Read,
    Status,
)
from bitnexus.cluster.chaos.reports.words import length, moment, what, who
from bitnexus.cluster.drawing import WIDTH, Axis, Bar, Chart

_LEFT: Final = 128
SLOTS: Final = 240
PERCENTILES: Final = (0.5, 0.9, 0.99, 0.999, 1.0)
_KIND: Final = attrgetter("kind")


@dataclass(slots=True)
class Figures:
    run_us: int
    rates: dict[Outcome, list[int]]
    """Operations that ended in each slot, by outcome."""
    delays: list[array[int]]
    """Latencies of successful operations in microseconds, by the slot in which they ended."""
    calm: dict[str, array[int]]
    """Latencies of successful operations that overlapped no fault, by operation type."""
    troubled: dict[str, array[int]]
    """Latencies of successful operations that overlapped a fault, by operation type."""
    faults: list[FaultRecord] = field(default_factory=list)
    observations: list[Observation] = field(default_factory=list)

    def place(self, time_us: int) -> int:
        return min(SLOTS - 1, max(0, int(time_us * SLOTS / self.run_us)))


def gather(lines: Iterable[AnyLine]) -> Figures:
    """Collect the report's data in two passes over a history, or raise HistoryError."""
    faults, observations, last_us = [], [], 0
    for line in lines:
        match line:
            case FaultRecord():
                faults.append(line)
                last_us = max(last_us, line.end_us or line.start_us)
            case Observation():
                observations.append(line)
                last_us = max(last_us, line.at_us)
            case Operation():
                last_us = max(last_us, line.end_us or line.start_us)
    figures = Figures(
        run_us=max(last_us, 1),
        rates={outcome: [0] * SLOTS for outcome in Outcome},
        delays=[array("q") for _ in range(SLOTS)],
        calm={},
        troubled={},
        faults=sorted(faults, key=lambda each: each.start_us),
        observations=observations,
    )
    trouble = _FaultIntervals(figures.faults, figures.run_us)
    for line in lines:
        if isinstance(line, Operation):
            _count(figures, line, trouble)
    return figures


def percentiles(values: array[int]) -> tuple[int, ...]:
    """Return the nearest-rank values at `PERCENTILES`. Raise HistoryError if `values` is empty."""
    if not values:
        raise HistoryError("cannot compute percentiles without values")
    ordered = sorted(values)
    last = len(ordered) - 1
    return tuple(ordered[min(last, int(share * len(ordered)))] for share in PERCENTILES)


def kind_of(line: Operation) -> str:
    """Return the operation type for latency tables, with the consistency level for reads."""
    tag = str(type(line).__struct_config__.tag)
    return f"{line.consistency} {tag}" if isinstance(line, Read) else tag


class _FaultIntervals:
    """The intervals in which faults were active. The faults must be sorted by start time."""

    def __init__(self, faults: Sequence[FaultRecord], run_us: int) -> None:
        self._starts = [fault.start_us for fault in faults]
        ends = (run_us if fault.end_us is None else fault.end_us for fault in faults)
        self._ends = list(accumulate(ends, max))

    def meets(self, start_us: int, end_us: int) -> bool:
        place = bisect_right(self._starts, end_us)
        return place > 0 and self._ends[place - 1] >= start_us


def _count(figures: Figures, line: Operation, trouble: _FaultIntervals) -> None:
    end_us = line.start_us if line.end_us is None else line.end_us
    slot = figures.place(end_us)
    figures.rates[line.outcome][slot] += 1
    # The duration of an event stream is not a latency.
    if line.outcome is not Outcome.OK or line.end_us is None or kind_of(line) == "events":
        return
    delay_us = end_us - line.start_us
    if not isinstance(line, Status):
        figures.delays[slot].append(delay_us)
    by_kind = figures.troubled if trouble.meets(line.start_us, end_us) else figures.calm
    by_kind.setdefault(kind_of(line), array("q")).append(delay_us)


def draw_timeline(figures: Figures, nodes: tuple[str, ...]) -> str:
    run_s = figures.run_us / 1_000_000
    slot_s = run_s / SLOTS
    chart = Chart(Axis.from_zero(run_s, start=_LEFT, end=WIDTH - 16, count=10))
    chart.heading("Operations per second", {one.value: one.value for one in Outcome})
    rates = {
        outcome.value: [(slot * slot_s, count / slot_s) for slot, count in enumerate(counts)]
        for outcome, counts in figures.rates.items()
        if any(counts)
    }
    chart.lines(rates, "{:,g}".format, is_log=False)
    chart.heading(
        "Latency of successful operations",
        {"median": "median", "refused": "99 %", "longest": "longest"},
    )
    delays: dict[str, list[tuple[float, float]]] = {"median": [], "refused": [], "longest": []}
    for slot, values in enumerate(figures.delays):
        if values:
            middle, _, most, _, longest = percentiles(values)
            for points, value in zip(delays.values(), (middle, most, longest), strict=True):
                points.append((slot * slot_s, max(1, value)))
    # Joining the points would draw latencies across intervals without any operation.
    chart.lines(delays, lambda value: length(round(value)), is_joined=False)
    chart.shade(_bar_of(fault, figures.run_us) for fault in figures.faults)
    chart.heading(f"Faults ({len(figures.faults):,})")
    for kind, faults in groupby(sorted(figures.faults, key=_KIND), _KIND):
        chart.lane(kind, [_bar_of(fault, figures.run_us) for fault in faults])
    looks = {"leader": "leader", "follower": "follower", "other": "other role"}
    chart.heading("Nodes", {**looks, "silent": "unresponsive", "dead": "down"})
    for node in dict.fromkeys((*nodes, *(one.node for one in figures.observations))):
        seen = [one for one in figures.observations if one.node == node]
        chart.lane(node, _stays(seen, figures.run_us))
    chart.ticks("{:g} s".format)
    return chart.svg(f"Timeline of {length(figures.run_us)}")


def _bar_of(fault: FaultRecord, run_us: int) -> Bar:
    end_us = run_us if fault.end_us is None else fault.end_us
    lasted = length(end_us - fault.start_us)
    title = f"{what(fault)}: {who(fault)}, at {moment(fault.start_us)} for {lasted}"
    return Bar(fault.start_us / 1_000_000, end_us / 1_000_000, "fault", title)


def _stays(seen: list[Observation], run_us: int) -> Iterator[Bar]:
    """Yield a bar for each interval in which a node kept the same role and term."""
    seen.sort(key=lambda each: each.at_us)
    ends = [*(each.at_us for each in seen), run_us][1:]
    for (look, term), group in groupby(zip(seen, ends, strict=True), lambda one: _look(one[0])):
        stay = list(group)
        start_us = stay[0][0].at_us
        title = f"{look}, term {term}, from {moment(start_us)}"
        yield Bar(start_us / 1_000_000, stay[-1][1] / 1_000_000, look, title)


def _look(seen: Observation) -> tuple[str, int | None]:
    if not seen.is_alive:
        return "dead", None
    if seen.role is None:
        return "silent", None
    return (seen.role if seen.role in {"leader", "follower"} else "other"), seen.term
