"""Measures what a scenario's fault does to the simulated cluster.

A meter is created just before its fault begins, and is read just before the fault is undone.
"""

from collections.abc import Callable

from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.simulation.strikes import Stage, find_leader, select_links, select_machines

type Meter = tuple[str, Callable[[], int]]
"""The name of an effect, and a function that returns its count so far."""


def start_meter(world: Stage, injection: Injection) -> Meter:
    """Return the meter of a fault that is about to begin. Raise SkippedError without a target."""
    machines = select_machines(world, injection, injection.random)
    running = sum(machine.replica is not None for machine in machines)
    lasts = injection.for_s > 0
    coverage, crashes = world.trace.coverage, world.nemesis.supervisor.crashes
    disks = [machine.disk for machine in machines]
    meter: Meter
    match injection.kind:
        case FaultKind.KILL | FaultKind.POWER_CUT | FaultKind.FLIP_BITS:
            meter = "nodes killed", lambda: running
        case FaultKind.STOP | FaultKind.ROLLING_RESTART | FaultKind.FAILED_SYNC:
            meter = "exits", _growth(lambda: sum(crashes[one.number] for one in machines))
        case FaultKind.CRASH_LOOP:
            kills = _growth(lambda: sum(crashes[one.number] for one in machines))
            first = running if injection.numbers["times"] > 1 else 0
            meter = "restarts killed", lambda: max(0, kills() - first)
        case FaultKind.PAUSE | FaultKind.SLOW_CPU:
            meter = "nodes suspended", lambda: running * lasts
        case FaultKind.CLOCK_STEP:
            meter = "clocks stepped", lambda: running * (lasts and injection.numbers["step_s"] != 0)
        case FaultKind.DISK_FULL:
            meter = "space errors", _growth(lambda: sum(one.space_errors for one in disks))
        case FaultKind.SLOW_DISK:
            meter = "saves delayed", _growth(lambda: sum(one.saves_delayed for one in disks))
        case FaultKind.CUT_CLIENTS | FaultKind.LOST_ANSWERS | FaultKind.RESET_CLIENTS:
            lost = _growth(lambda: coverage["calls cut off"] + coverage["answers cut off"])
            meter = "requests and responses dropped", lost
        case FaultKind.TRANSFER | FaultKind.MEMBER_CHANGE | FaultKind.WIPE:
            meter = _member_meter(world, injection)
        case _:
            meter = _link_meter(world, injection)
    return meter


def _member_meter(world: Stage, injection: Injection) -> Meter:
    if injection.kind is FaultKind.MEMBER_CHANGE:
        return "members added", _growth(lambda: len(world.watch.members.present.ever))
    target, *_ = select_machines(world, injection, injection.random)
    if injection.kind is FaultKind.WIPE:
        disk = target.disk
        return "disks wiped", lambda: int(target.disk is not disk or not target.in_service)
    if isinstance(injection.target, list) or injection.target == target.name:
        return "leaders set", lambda: int(find_leader(world) is target)
    old = find_leader(world)
    return "leaders set", lambda: int(find_leader(world) not in {None, old})


def _link_meter(world: Stage, injection: Injection) -> Meter:
    """Count a cut link even if it is idle, because real followers exchange TCP keepalives."""
    _, links = select_links(world, injection)
    if injection.kind in {FaultKind.SLOW_LINKS, FaultKind.NARROW_LINKS}:
        delayed = world.network.delayed
        return "messages delayed", _growth(lambda: sum(delayed[link] for link in links))
    up = {machine.number for machine in world.nemesis.supervisor.up()}
    connected = sum(up.issuperset(link) for link in links)
    return "links cut", lambda: connected * (injection.for_s > 0)


def _growth(count: Callable[[], int]) -> Callable[[], int]:
    before = count()
    return lambda: count() - before
