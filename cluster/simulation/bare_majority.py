"""Checks that a bare majority serves a read and commits a write while the other nodes stay away.

Healing all nodes would hide a cluster that waits for one particular node. This fault therefore cuts
off as many nodes as the cluster tolerates, and sometimes crashes them too. All other faults with a
duration end, but single messages are still lost, delayed and repeated.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import permutations
from math import sqrt
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, SimulatedFault
from bitnexus.cluster.simulation.stuck import describe_nodes

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.cluster.simulation.machine import Machine
    from bitnexus.cluster.simulation.network import Link
    from bitnexus.cluster.simulation.strikes import Stage

MAJORITY_S: Final = 15
"""The time within which a bare majority must make progress."""
PROBE_US: Final = 150_000
DELAYS_US: Final = (1, 1, 2_000, 50_000, 500_000)
"""The choices for the longest delay between an event and the fault."""


class BareMajority:
    def __init__(self, world: Stage, *, end_faults: Callable[[], None]) -> None:
        self.lost: list[Machine] = []
        """The machines that stay cut off until the other machines have made progress."""
        self._world, self._end_faults = world, end_faults
        scenario, rates = world.scenario, world.scenario.rates()
        self._random = scenario.stream(f"nemesis {SimulatedFault.BARE_MAJORITY}")
        # The scheduled faults of a scenario must not end early.
        self._rate = 0.0 if scenario.plan else rates.get(SimulatedFault.BARE_MAJORITY, 0.0)
        self._may_crash = bool(rates.get(SimulatedFault.CRASH_ONE))
        self._events: Counter[str] = Counter()

    def maybe_begin(self, event: str, machine: Machine) -> None:
        """Sometimes begin after an event at `machine`. Rare kinds of event are preferred."""
        self._events[event] += 1
        if self._random.random() < self._rate / sqrt(self._events[event]):
            delay_us = self._random.randrange(self._random.choice(DELAYS_US))
            self._world.queue.after(delay_us, partial(self._begin, event, machine))

    def _begin(self, event: str, concerned: Machine) -> None:
        world, random = self._world, self._random
        if world.nemesis.is_over or self.lost:
            return
        candidates = random.sample(world.machines, len(world.machines))
        if random.getrandbits(1):
            candidates.sort(key=lambda machine: machine is not concerned)
        for machine in candidates:
            if machine.in_service and self._is_survivable([*self.lost, machine]):
                self.lost.append(machine)
        if not self.lost:
            return
        text = f"without {self._names}, after {event} at {concerned.name}"
        world.trace.fault(world.queue.now_us, SimulatedFault.BARE_MAJORITY, text)
        for machine in self.lost:
            world.nemesis.supervisor.hold(machine)
            world.clients.write_once(machine)  # a leader seals a block that it cannot commit
            if self._may_crash and machine.replica is not None and random.getrandbits(1):
                machine.crash(SimulatedFault.BARE_MAJORITY)
        world.network.cut(self._links)
        self._probe(world.queue.now_us + MAJORITY_S * MICROS_PER_SECOND, [])

    def _probe(self, deadline_us: int, written: list[bytes]) -> None:
        """Send another probe, unless a probe has committed or no connected majority remains."""
        world = self._world
        has_committed = any(one in world.watch.places for one in written)
        world.trace.coverage["commits by a bare majority"] += has_committed
        is_late = not has_committed and world.queue.now_us >= deadline_us
        is_excused = is_late and not self._are_voters_connected()
        world.trace.coverage["bare majorities that lacked a voter's address"] += is_excused
        if has_committed or is_excused or not self._is_survivable(self.lost):
            world.network.heal(self._links)
            while self.lost:
                world.nemesis.supervisor.release(self.lost.pop())
            return
        assert not is_late, (
            f"no {'commit' if written else 'read'} in {MAJORITY_S} s without {self._names}: "
            f"{describe_nodes(self._remaining)}"
        )
        self._end_faults()  # a restart can damage a block again
        world.clients.read_then_write(self._random.choice(self._remaining), written.append)
        world.queue.after(PROBE_US, partial(self._probe, deadline_us, written))

    def _are_voters_connected(self) -> bool:
        """Return False if a remaining voter has missed that another voter joined or moved."""
        keys = {key for form in self._world.watch.members.possible for key in form.voters}
        pairs = permutations([one for one in self._remaining if one.member in keys], 2)
        return all(one.peers.get(other.member) == other.listens_at for one, other in pairs)

    def _is_survivable(self, lost: list[Machine]) -> bool:
        return self._world.watch.members.is_survivable({machine.member for machine in lost})

    @property
    def _remaining(self) -> list[Machine]:
        return [one for one in self._world.machines if one.in_service and one not in self.lost]

    @property
    def _names(self) -> str:
        return ", ".join(machine.name for machine in self.lost)

    @property
    def _links(self) -> list[Link]:
        pairs = [(one.number, other.number) for one in self.lost for other in self._world.machines]
        return pairs + [(target, source) for source, target in pairs]
