"""Checks availability: gaps between commits, recovery times, failovers and deadlines.

Measurements are in elapsed time. The header's limits apply to effective time (see `conditions`). A
commit counts from the moment that a client receives its acknowledgement.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from bitnexus.cluster.chaos.checks.case import Case, Numbered, RunRule
from bitnexus.cluster.chaos.checks.conditions import (
    EffectiveClock,
    Load,
    Period,
    find_periods,
    was_hindered,
)
from bitnexus.cluster.chaos.history import FaultRecord, Machine, Members, Observation
from bitnexus.cluster.checker.check import Tally, Write, WriteOutcome

_LASTING_US: Final = 1_000_000
"""A shorter outage of the leader may go unnoticed, so it does not count as a failover."""


class Gap(msgspec.Struct, frozen=True):
    """An interval in which a client waited for a write and nothing was committed."""

    start_us: int
    length_us: int


class Recovery(msgspec.Struct, frozen=True, kw_only=True):
    line: int
    kind: str
    targets: tuple[str, ...]
    start_us: int
    end_us: int | None
    heal_us: int | None = None
    """The time from the end of the fault to the next commit."""
    is_judged: bool = False
    """True if a commit was required: a client was waiting and a majority stayed connected."""
    failover_us: int | None = None
    """The time from the start of the fault to the first commit of a write submitted after it.

    Set only if the fault took down the leader and left a majority connected.
    """


class Availability(msgspec.Struct, frozen=True, kw_only=True):
    run_us: int
    connected_us: int
    """The total time in which a majority was connected."""
    commits: int
    longest_gap: Gap | None
    """The longest gap while a majority was connected."""
    recoveries: tuple[Recovery, ...]
    leader_changes: tuple[Gap, ...]
    """The longest gap around each observed election but the first, whatever caused it."""
    load: Load

    @property
    def heals(self) -> list[int]:
        """The time to the next commit after each fault that required one."""
        return heals_of(self.recoveries)

    @property
    def failovers(self) -> list[int]:
        """The time to the next commit after each loss of the leader."""
        return [each.failover_us for each in self.recoveries if each.failover_us is not None]


def heals_of(recoveries: Iterable[Recovery]) -> list[int]:
    """Return the time to the next commit after each fault that required one."""
    return [each.heal_us for each in recoveries if each.is_judged and each.heal_us is not None]


def check_service(tally: Tally, case: Case) -> Availability:
    faults = [each.line for each in case.every(FaultRecord)]
    members = [each.line for each in case.every(Members)]
    periods = find_periods(case.header.nodes, members, faults, case.end_us)
    pace = EffectiveClock(each.line for each in case.every(Machine))
    work = _Work(case, pace)
    gaps = [_check_period(tally, case, work, each) for each in periods if each.is_connected]
    recoveries = [_recovery_from(work, periods, each) for each in case.every(FaultRecord)]
    recoveries = [
        replace(each, is_judged=_check_heal(tally, case, work, periods, each))
        for each in recoveries
    ]
    for each in recoveries:
        _check_failover(tally, case, periods, each, pace)
    _check_deadlines(tally, case, faults, pace)
    return Availability(
        run_us=case.end_us,
        connected_us=sum(each.end_us - each.start_us for each in periods if each.is_connected),
        commits=len(work.commits),
        longest_gap=max((g for g in gaps if g), key=lambda gap: gap.length_us, default=None),
        recoveries=tuple(recoveries),
        leader_changes=tuple(_leader_changes(case, work)),
        load=pace.load(case.end_us),
    )


class _Commit(NamedTuple):
    complete_us: int
    invoke_us: int
    line: int


class _Work:
    def __init__(self, case: Case, pace: EffectiveClock) -> None:
        self.pace = pace
        self.commits = sorted(
            _Commit(each.complete_us, each.invoke_us, each.line)
            for each in case.operations
            if isinstance(each, Write) and each.outcome is WriteOutcome.ACKNOWLEDGED
        )
        self.times = [each.complete_us for each in self.commits]
        self.asked = case.asked
        self._starts = sorted(each.start_us for each in case.asked)
        self._ends = sorted(each.over_us for each in case.asked)

    @property
    def last_us(self) -> int:
        """The last moment at which a client waited for a write."""
        return self._ends[-1] if self._ends else 0

    def wanted_from(self, time_us: int) -> int | None:
        """Return the first moment at or after `time_us` at which a client waited for a write."""
        pending = bisect_right(self._starts, time_us) - bisect_right(self._ends, time_us)
        if pending > 0:
            return time_us
        place = bisect_left(self._starts, time_us)
        return self._starts[place] if place < len(self._starts) else None

    def longest_gap(self, start_us: int, end_us: int) -> Gap:
        """Return the longest gap that overlaps an interval. It is empty if no client waited."""
        first, last = bisect_right(self.times, start_us), bisect_right(self.times, end_us)
        longest = Gap(end_us, 0)
        for before_us, after_us in pairwise([0, *self.times, self.last_us][first : last + 2]):
            wanted_us = self.wanted_from(before_us)
            if wanted_us is not None and after_us - wanted_us > longest.length_us:
                longest = Gap(wanted_us, after_us - wanted_us)
        return longest

    def next_commit(self, time_us: int, *, of_new: bool = False) -> int | None:
        """Return the time of the next commit. With `of_new`, ignore writes submitted earlier."""
        for place in range(bisect_right(self.times, time_us), len(self.times)):
            if not of_new or self.commits[place].invoke_us > time_us:
                return self.times[place]
        return None


def _check_period(tally: Tally, case: Case, work: _Work, period: Period) -> Gap | None:
    """Check the gaps between commits in a connected period, and return the longest."""
    end_us = min(period.end_us, work.last_us)
    first, last = bisect_left(work.times, period.start_us), bisect_right(work.times, end_us)
    limit_us = case.header.limits.commit_after_heal_us
    longest: Gap | None = None
    before = period.start_us
    for time_us in (*work.times[first:last], end_us):
        wanted_us = work.wanted_from(before)
        before = time_us
        if wanted_us is None or time_us <= wanted_us:
            continue
        if longest is None or time_us - wanted_us > longest.length_us:
            longest = Gap(wanted_us, time_us - wanted_us)
        if work.pace.is_late(wanted_us, time_us, limit_us):
            detail = (
                f"no commit for {_seconds(time_us - wanted_us)}, starting at {_seconds(wanted_us)}"
            )
            lines = _around(work, Gap(wanted_us, time_us - wanted_us))
            tally.breach(RunRule.GAP, detail, lines=lines)
    tally.looked[RunRule.GAP] += last - first
    return longest


def _around(work: _Work, gap: Gap) -> tuple[int, ...]:
    """Return the line numbers of the commits around a gap and of the first write that waited."""
    place = bisect_right(work.times, gap.start_us)
    commits = work.commits[max(0, place - 1) : place + 1]
    waited = min((each for each in work.asked if each.over_us > gap.start_us), default=None)
    return (*(each.line for each in commits), *(() if waited is None else (waited.number,)))


def _leader_changes(case: Case, work: _Work) -> Iterator[Gap]:
    """Yield the longest gap between each leader's last progress and the next leader's election."""
    progress: Observation | None = None
    for _, seen in case.every(Observation):
        if seen.role != "leader" or seen.term is None:
            continue
        if progress is None or (
            seen.term == progress.term and seen.commit_index != progress.commit_index
        ):
            progress = seen
        elif seen.term > (progress.term or 0):
            yield work.longest_gap(progress.at_us, seen.at_us)
            progress = seen


def _recovery_from(work: _Work, periods: list[Period], each: Numbered[FaultRecord]) -> Recovery:
    fault = each.line
    heal = None if fault.end_us is None else work.next_commit(fault.end_us)
    lasted_us = _LASTING_US if fault.end_us is None else fault.end_us - fault.start_us
    ends_leader = fault.leader in fault.down and lasted_us >= _LASTING_US
    can_go_on = ends_leader and _is_calm(periods, fault.start_us, 1)
    commit = work.next_commit(fault.start_us, of_new=True) if can_go_on else None
    return Recovery(
        line=each.number,
        kind=fault.kind,
        targets=fault.targets,
        start_us=fault.start_us,
        end_us=fault.end_us,
        heal_us=None if heal is None or fault.end_us is None else heal - fault.end_us,
        failover_us=None if commit is None else commit - fault.start_us,
    )


def _check_heal(
    tally: Tally, case: Case, work: _Work, periods: list[Period], each: Recovery
) -> bool:
    """Check that commits resumed. Return False if a fault followed or no client was waiting."""
    limit_us = case.header.limits.commit_after_heal_us
    if each.end_us is None:
        return False
    wanted_us = work.wanted_from(each.end_us)
    if wanted_us is None:
        return False
    commit_us = None if each.heal_us is None else each.end_us + each.heal_us
    if commit_us is None or commit_us > wanted_us + limit_us:
        due_us = work.pace.due_us(wanted_us, limit_us)
        could = due_us <= work.last_us and _is_calm(periods, each.end_us, due_us - each.end_us)
        if not could:
            return False
    tally.looked[RunRule.HEAL] += 1
    if commit_us is None or work.pace.is_late(wanted_us, commit_us, limit_us):
        found = "never came" if each.heal_us is None else f"took {_seconds(each.heal_us)}"
        detail = f"{each.kind} ended at {_seconds(each.end_us)}, and the next commit {found}"
        tally.breach(RunRule.HEAL, detail, lines=(each.line,))
    return True


def _check_failover(
    tally: Tally, case: Case, periods: list[Period], each: Recovery, pace: EffectiveClock
) -> None:
    limit_us = case.header.limits.failover_us
    if each.failover_us is None or limit_us is None:
        return
    if not _is_calm(periods, each.start_us, limit_us):
        return
    tally.looked[RunRule.FAILOVER] += 1
    if pace.is_late(each.start_us, each.start_us + each.failover_us, limit_us):
        detail = f"{each.kind} of the leader at {_seconds(each.start_us)}: the next commit came "
        detail += f"after {_seconds(each.failover_us)}"
        tally.breach(RunRule.FAILOVER, detail, lines=(each.line,))


def _is_calm(periods: list[Period], time_us: int, length_us: int) -> bool:
    """Return whether a majority was connected and undisturbed for `length_us` from `time_us`."""
    return any(
        each.is_connected
        and each.start_us <= time_us <= each.end_us
        and time_us + length_us <= each.end_us
        for each in periods
    )


def _check_deadlines(
    tally: Tally, case: Case, faults: list[FaultRecord], pace: EffectiveClock
) -> None:
    """Check that a running, reachable node responds in time, even if only with an error."""
    tally.looked[RunRule.ANSWER] += case.timed
    slack_us = case.header.limits.answer_slack_us
    for number, line in case.late:
        assert line.timeout_us is not None, "Case.late contains only operations with a deadline"
        limit_us = line.timeout_us + slack_us
        due_us = pace.due_us(line.start_us, limit_us)
        if due_us > case.end_us or was_hindered(line.node, line.start_us, due_us, faults):
            continue
        if line.end_us is not None and not pace.is_late(line.start_us, line.end_us, limit_us):
            continue
        taken = "never" if line.end_us is None else f"after {_seconds(line.end_us - line.start_us)}"
        detail = f"{line.node} responded {taken} (timeout: {_seconds(line.timeout_us)})"
        tally.breach(RunRule.ANSWER, detail, lines=(number,))


def _seconds(time_us: int) -> str:
    return f"{time_us / 1_000_000:.3f} s"
