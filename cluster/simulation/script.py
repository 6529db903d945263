"""A scenario for real processes in virtual time: the same faults at the same times.

Each fault begins at its time, strikes those that the file means by who leads at that moment, and is
taken back when its time is over, or when all is healed. What a simulated cluster cannot suffer is
left out and counted. What clients do is the simulator's own business, whatever workloads the file
names; it says only how many they are. Relies on `cluster.chaos` for the plan and for whom a fault
strikes, and on `script_faults` for what is done to them.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.cluster.chaos.fault_context import SkippedError
from bitnexus.cluster.chaos.scenario import plan
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario
from bitnexus.cluster.simulation.script_faults import STRIKES, UNTIMED

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.cluster.chaos.scenario import Injection
    from bitnexus.cluster.chaos.scenario import Scenario as File
    from bitnexus.cluster.simulation.script_faults import Stage

MOST_CLIENTS: Final = 12
"""More of them slow a run down and see nothing else."""


class Script:
    def __init__(self, world: Stage) -> None:
        """Every fault of the scenario's plan is planned."""
        self._world = world
        self._undo: dict[int, Callable[[], None]] = {}
        """How to take back what is at work now."""
        for injection in world.scenario.plan:
            due_us = int(injection.at_s * MICROS_PER_SECOND)
            world.queue.at(due_us, partial(self._begin, injection))

    def stop(self) -> None:
        self._world.nemesis.is_over = True
        for number in list(self._undo):
            self._end(number)

    def _begin(self, injection: Injection) -> None:
        world = self._world
        if world.nemesis.is_over:
            return
        strike = STRIKES.get(injection.kind)
        if strike is None:
            self._skip(injection, "real processes alone can do that")
            return
        try:
            undo = strike(world, injection)
        except SkippedError as reason:
            self._skip(injection, str(reason))
            return
        self._undo[injection.number] = undo
        world.clients.burst()
        if injection.kind not in UNTIMED:
            delay_us = int(injection.for_s * MICROS_PER_SECOND)
            world.queue.after(delay_us, partial(self._end, injection.number))

    def _skip(self, injection: Injection, reason: str) -> None:
        trace = self._world.trace
        trace.coverage[f"left out, {injection.kind}: {reason}"] += 1
        trace.line(self._world.queue.now_us, f"FAULT {injection.kind} left out: {reason}")

    def _end(self, number: int) -> None:
        undo = self._undo.pop(number, None)
        if undo is not None:
            undo()


def staged(file: File, *, seed: int, source: str) -> Scenario:
    """The run of one seed; `source` is what the command line calls the file."""
    clients = sum(workload.clients for workload in file.workloads)
    return Scenario(
        seed=seed,
        nodes=file.nodes,
        seconds=file.duration_s,
        profile="calm",
        clients=min(MOST_CLIENTS, clients),
        plan=plan(msgspec.structs.replace(file, seed=seed)),
        source=source,
    )
