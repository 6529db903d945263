"""Runs a fault plan in virtual time.

Each fault starts at its planned time, selects its targets by the roles at that moment, and is
undone when its duration ends or the cluster is healed. A fault that cannot be injected is skipped
and counted. Two kinds of crash react to events instead of following the plan: the crash of a new
leader, and a crash during a membership change or leadership transfer.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.chaos.fault_context import SkippedError
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, SimulatedFault
from bitnexus.cluster.simulation.plans import name_of, random_plan
from bitnexus.cluster.simulation.strikes import UNTIMED, strike_for
from bitnexus.cluster.simulation.supervisor import Supervisor

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.cluster.chaos.scenario import Injection
    from bitnexus.cluster.simulation.machine import Machine
    from bitnexus.cluster.simulation.strikes import Stage, Undo

REACTION_US: Final = 50_000
"""The longest delay of a crash that reacts to an event. Most delays are much shorter."""


class Nemesis:
    def __init__(self, world: Stage, *, on_strike: Callable[[], None]) -> None:
        """Schedule the scenario's own plan and the random faults of its profile."""
        self.is_over = False
        self.supervisor = Supervisor(world)
        self._world = world
        self._on_strike = on_strike
        self._active: dict[int, Undo] = {}
        scenario = world.scenario
        self._rates = scenario.rates()
        self._reactions = {
            kind: scenario.stream(f"nemesis {kind}")
            for kind in (SimulatedFault.CRASH_FRESH, SimulatedFault.CRASH_AMID)
        }
        for number, injection in enumerate((*scenario.plan, *random_plan(scenario))):
            due_us = int(injection.at_s * MICROS_PER_SECOND)
            world.queue.at(due_us, partial(self._begin, number, injection))
        drift, random = self._rates.get(SimulatedFault.CLOCK_DRIFT, 0.0), scenario.stream("drift")
        for machine in world.machines:
            machine.clock.drift = random.uniform(-drift, drift)

    def stop(self) -> None:
        """Undo every fault, and start every machine that is down."""
        self.is_over = True
        for number in list(self._active):
            self._end(number)
        self._world.network.calm()
        for machine in self._world.machines:
            machine.crash_at = None
            machine.disk.heal()
            machine.wake_up()
            if machine.replica is None:
                machine.start()

    def on_elected(self, leader: Machine) -> None:
        """Sometimes crash a new leader before it has committed a block of its term."""
        self._maybe_crash(SimulatedFault.CRASH_FRESH, [leader])

    def on_change(self, leader: Machine, member: bytes) -> None:
        """Sometimes crash the leader, or the member affected by a membership change or transfer."""
        concerned = [machine for machine in self._world.machines if machine.member == member]
        self._maybe_crash(SimulatedFault.CRASH_AMID, [leader, *concerned])

    def _begin(self, number: int, injection: Injection) -> None:
        world, name = self._world, name_of(injection)
        if self.is_over:
            return
        try:
            self._active[number] = strike_for(injection)(world, injection)
        except SkippedError as reason:
            world.trace.coverage[f"left out, {name}: {reason}"] += 1
            world.trace.line(world.queue.now_us, f"FAULT {name} left out: {reason}")
            return
        self._on_strike()
        if injection.kind not in UNTIMED:
            world.queue.after(int(injection.for_s * MICROS_PER_SECOND), partial(self._end, number))

    def _end(self, number: int) -> None:
        undo = self._active.pop(number, None)
        if undo is not None:
            undo()

    def _maybe_crash(self, kind: SimulatedFault, candidates: list[Machine]) -> None:
        world, random = self._world, self._reactions[kind]
        if self.is_over or random.random() >= self._rates.get(kind, 0.0):
            return
        victim = random.choice(candidates)
        life = victim.life

        def crash() -> None:
            if victim.life == life and victim.replica is not None and not self.is_over:
                world.trace.fault(world.queue.now_us, kind, victim.name)
                victim.crash(kind)

        world.queue.after(int(REACTION_US * random.random() ** 3), crash)
