"""Computes when a majority was connected, and how much CPU time the nodes received.

Only the `down` and `cuts` fields of a fault are used. A majority is connected if enough voters are
up, each pair of them can communicate in both directions, and clients can reach one of them.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import combinations
from typing import Final

import msgspec

from bitnexus.cluster.chaos.history import CLIENTS, FaultRecord, Machine, Members

OVERLOADED: Final = 0.7
"""A run counts as overloaded if it waits for a CPU for more than this fraction of the time.

On two otherwise idle cores, the share is 0.45 with three nodes under load and 0.5 with five.
"""


@dataclass(frozen=True, slots=True)
class Period:
    """An interval in which no new fault began, and whether a majority was connected during it."""

    start_us: int
    end_us: int
    is_connected: bool


def find_periods(
    nodes: tuple[str, ...], members: Iterable[Members], faults: Iterable[FaultRecord], end_us: int
) -> list[Period]:
    """Split a run at each new fault, membership change, and loss or return of a majority.

    No new fault begins during a period, so the cluster must recover if a majority is connected.
    """
    begun: dict[int, list[FaultRecord]] = {}
    for fault in faults:
        if fault.down or fault.cuts:
            begun.setdefault(fault.start_us, []).append(fault)
    over_us = {fault.end_us or end_us for each in begun.values() for fault in each}
    elected = {line.at_us: line.voters for line in members}
    active: list[FaultRecord] = []
    periods: list[Period] = []
    start_us, voters, was_connected = 0, nodes, True
    for time_us in sorted({*begun, *over_us, *elected}):
        active += begun.get(time_us, ())
        active = [fault for fault in active if (fault.end_us or end_us) > time_us]
        voters = elected.get(time_us, voters)
        down = frozenset(node for fault in active for node in fault.down)
        cuts = frozenset(way for fault in active for way in fault.cuts)
        connected = is_connected(voters, down, cuts)
        if time_us in begun or time_us in elected or connected != was_connected:
            if time_us > start_us:
                periods.append(Period(start_us, time_us, was_connected))
            start_us, was_connected = time_us, connected
    if end_us > start_us:
        periods.append(Period(start_us, end_us, was_connected))
    return periods


@lru_cache(maxsize=4096)
def is_connected(
    voters: tuple[str, ...], down: frozenset[str], cuts: frozenset[tuple[str, str]]
) -> bool:
    """Return whether a majority of the voters is up, connected and reachable by clients."""
    up = [node for node in voters if node not in down]
    return any(
        any(_reach(CLIENTS, node, cuts) for node in group)
        and all(_reach(one, other, cuts) for one, other in combinations(group, 2))
        for group in combinations(up, len(voters) // 2 + 1)
    )


def was_hindered(node: str, start_us: int, end_us: int, faults: Sequence[FaultRecord]) -> bool:
    """Return whether a node was down or unreachable for clients at any time in the interval."""
    return any(
        (node in fault.down or not _reach(CLIENTS, node, frozenset(fault.cuts)))
        and fault.start_us < end_us
        and (fault.end_us is None or fault.end_us > start_us)
        for fault in faults
    )


def _reach(one: str, other: str, cuts: frozenset[tuple[str, str]]) -> bool:
    return (one, other) not in cuts and (other, one) not in cuts


class Load(msgspec.Struct, frozen=True):
    """The time that the run's processes spent waiting for a CPU."""

    withheld_us: int
    run_us: int
    excused: int = 0
    """How often a time limit was exceeded only because of waiting for a CPU."""

    @property
    def share(self) -> float:
        """The fraction of the run spent waiting for a CPU, from 0 to 1."""
        return self.withheld_us / max(1, self.run_us)

    @property
    def is_overloaded(self) -> bool:
        """True if the host was too busy for the timings to be meaningful."""
        return self.share >= OVERLOADED


class EffectiveClock:
    """Converts between elapsed time and effective time, which excludes waiting for a CPU.

    Time limits apply to effective time, so that an overloaded host does not fail a run. The waiting
    time comes from the kernel's scheduler statistics. Without `Machine` lines, all time counts.
    Waiting for a disk always counts. Waiting for a CPU is excluded even if another node is
    using it. Longer limits would hide slow elections on idle hosts, and the load average does
    not describe a single process.
    """

    def __init__(self, machine: Iterable[Machine]) -> None:
        """Build the clock from samples of CPU wait time, given in chronological order."""
        self._excused = 0
        self._times = [0]
        self._had = [0]
        for each in machine:
            if each.at_us > self._times[-1]:
                self._times.append(each.at_us)
                self._had.append(max(self._had[-1], each.at_us - each.withheld_us))

    def is_late(self, start_us: int, end_us: int, limit_us: int) -> bool:
        """Return whether the interval exceeds `limit_us` of effective time.

        If only the elapsed time exceeds the limit, count the interval as excused.
        """
        if end_us - start_us <= limit_us:
            return False
        is_late = end_us > self.due_us(start_us, limit_us)
        self._excused += not is_late
        return is_late

    def due_us(self, start_us: int, limit_us: int) -> int:
        """Return when `limit_us` of effective time has passed since `start_us`."""
        return _between(self._had, self._times, self._had_by(start_us) + limit_us)

    def load(self, run_us: int) -> Load:
        return Load(max(0, run_us - self._had_by(run_us)), run_us, self._excused)

    def _had_by(self, time_us: int) -> int:
        return _between(self._times, self._had, time_us)


def _between(known: list[int], wanted: list[int], value: int) -> int:
    """Map `value` from the points `known` to the points `wanted` by linear interpolation.

    After the last point, the slope is 1.
    """
    place = bisect_right(known, value)
    if place == len(known):
        return wanted[-1] + value - known[-1]
    low, high = known[place - 1], known[place]
    return wanted[place - 1] + (value - low) * (wanted[place] - wanted[place - 1]) // (high - low)
