"""Computes when a majority was connected, and how much CPU time the machine left to the nodes.

A fault names the nodes that were down and the ways that were closed; nothing else is asked. A
majority is connected where enough voters are up, each reaches each other both ways, and clients
reach one of them. Relies on `history`.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from functools import lru_cache
from itertools import combinations
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.cluster.chaos.history import CLIENTS

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from bitnexus.cluster.chaos.history import Fault, Machine, Members

OVERLOADED: Final = 0.7
"""Of a run's time, what may be withheld before its figures tell more of the machine.

On two cores that nobody else uses it is 0.45 with three nodes under load, and 0.5 with five.
"""


@dataclass(frozen=True, slots=True)
class Period:
    """A time in which nothing changed but for the better, and whether a majority was connected."""

    start_us: int
    end_us: int
    is_connected: bool


def find_periods(
    nodes: tuple[str, ...], members: Iterable[Members], faults: Iterable[Fault], end_us: int
) -> list[Period]:
    """Split a run, from 0 to `end_us`, wherever a fault begins to bite or a majority comes or goes.

    So a connected period is one in which the cluster is left alone: it has to recover in it.
    """
    begun: dict[int, list[Fault]] = {}
    for fault in faults:
        if fault.down or fault.cuts:
            begun.setdefault(fault.start_us, []).append(fault)
    over_us = {fault.end_us or end_us for each in begun.values() for fault in each}
    elected = {line.at_us: line.voters for line in members}
    active: list[Fault] = []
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
    """Whether a majority of the voters is up, connected, and reached by clients."""
    up = [node for node in voters if node not in down]
    return any(
        any(_reach(CLIENTS, node, cuts) for node in group)
        and all(_reach(one, other, cuts) for one, other in combinations(group, 2))
        for group in combinations(up, len(voters) // 2 + 1)
    )


def was_hindered(node: str, start_us: int, end_us: int, faults: Sequence[Fault]) -> bool:
    """Whether a node was down or cut off from clients at any time from `start_us` to `end_us`."""
    return any(
        (node in fault.down or not _reach(CLIENTS, node, frozenset(fault.cuts)))
        and fault.start_us < end_us
        and (fault.end_us is None or fault.end_us > start_us)
        for fault in faults
    )


def _reach(one: str, other: str, cuts: frozenset[tuple[str, str]]) -> bool:
    """Whether two of them can talk to each other."""
    return (one, other) not in cuts and (other, one) not in cuts


class Load(msgspec.Struct, frozen=True):
    """What the machine kept for others."""

    withheld_us: int
    run_us: int
    excused: int = 0
    """How often something took longer than its limit, but not in the time that the cluster had."""

    @property
    def share(self) -> float:
        """Of the run's time, from 0 to 1."""
        return self.withheld_us / max(1, self.run_us)

    @property
    def is_overloaded(self) -> bool:
        """Whether figures in seconds tell more of the machine than of the cluster."""
        return self.share >= OVERLOADED


class Pace:
    """Turns times of a run into time that the cluster had, and back.

    A limit in seconds is a promise of the cluster, not of the machine. So it is counted in the time
    in which no process of the run waited for a processor, by what the kernel says of that; without
    `Machine` lines every second counts. Waiting for a disk is not left out. Longer limits instead
    would hide slow elections on machines with room, and the load average says nothing of one
    process. Nodes that wait for each other count as well as others' work: four that start at once
    make each other late.
    """

    def __init__(self, machine: Iterable[Machine]) -> None:
        """What was observed, in the order of its time."""
        self._excused = 0
        self._times = [0]
        self._had = [0]
        for each in machine:
            if each.at_us > self._times[-1]:
                self._times.append(each.at_us)
                self._had.append(max(self._had[-1], each.at_us - each.withheld_us))

    def is_late(self, start_us: int, end_us: int, limit_us: int) -> bool:
        """Whether the cluster had more than `limit_us`; what only the machine did is counted."""
        if end_us - start_us <= limit_us:
            return False
        is_late = end_us > self.due_us(start_us, limit_us)
        self._excused += not is_late
        return is_late

    def due_us(self, start_us: int, limit_us: int) -> int:
        """When the cluster has had `limit_us` since `start_us`."""
        return _between(self._had, self._times, self._had_by(start_us) + limit_us)

    def load(self, run_us: int) -> Load:
        return Load(max(0, run_us - self._had_by(run_us)), run_us, self._excused)

    def _had_by(self, time_us: int) -> int:
        return _between(self._times, self._had, time_us)


def _between(known: list[int], wanted: list[int], value: int) -> int:
    """Where `value` of the one is on the other; beyond the last both go on at the same speed."""
    place = bisect_right(known, value)
    if place == len(known):
        return wanted[-1] + value - known[-1]
    low, high = known[place - 1], known[place]
    return wanted[place - 1] + (value - low) * (wanted[place] - wanted[place - 1]) // (high - low)
