"""Checks that a bare majority serves a read and commits a write while the other nodes stay away.

Healing all nodes would hide a cluster that waits for one particular node. This fault therefore cuts
off as many nodes as the cluster tolerates, and sometimes crashes them or the others too. All other
faults with a duration end. Usually the faults of single messages pause too, because a lost or
delayed message can break the fixed rhythm in which two nodes make no progress. If they
continue, each of them can cost a timeout, so the deadline ends them and starts once more.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import permutations
from math import sqrt
from typing import Final

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, SimulatedFault
from bitnexus.cluster.simulation.machine import Machine
from bitnexus.cluster.simulation.network import Link
from bitnexus.cluster.simulation.rejoins import REJOIN_S
from bitnexus.cluster.simulation.strikes import Stage, find_leader
from bitnexus.cluster.simulation.stuck import describe_nodes

MAJORITY_S: Final = 15
"""The time within which a bare majority must make progress."""
PROBE_US: Final = 150_000
RELIABLE: Final = 0.75
POWER_FAILURES: Final = 0.6
"""The probability that the remaining nodes restart, in a run with crashes."""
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
        self._began_us = 0
        self._earlier_rejoins = 0
        self._blocks = self._grown_us = 0
        """The length of the committed chain, and the time of the probe that first saw it."""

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
        leader = find_leader(world)
        orders: tuple[Callable[[Machine], int], ...] = (
            lambda machine: machine is not concerned,
            lambda machine: machine.replica is not None,
            lambda machine: -machine.chain.hard_state.commit_index,  # lagging nodes remain
            lambda machine: (machine is concerned) + (machine is leader),  # these two remain
        )
        candidates.sort(key=random.choice(orders))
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
        if self._may_crash and random.random() < POWER_FAILURES:
            for machine in self._remaining:
                machine.crash(SimulatedFault.BARE_MAJORITY)
        world.network.cut(self._links)
        world.network.is_reliable = random.random() < RELIABLE
        self._began_us = world.queue.now_us
        self._earlier_rejoins = world.administrator.rejoins.count
        self._probe([])

    def _probe(self, written: list[bytes]) -> None:
        """Send another probe, unless a probe has committed or no connected majority remains."""
        world = self._world
        has_committed = any(one in world.watch.places for one in written)
        world.trace.coverage["commits by a bare majority"] += has_committed
        within_s = MAJORITY_S + world.scenario.conditions.slack_s
        if world.administrator.rejoins.count > self._earlier_rejoins:
            within_s += REJOIN_S
        deadline_us = self._began_us + within_s * MICROS_PER_SECOND
        is_late = not has_committed and world.queue.now_us >= deadline_us
        if is_late and not world.network.is_reliable:
            world.network.is_reliable = True
            self._began_us = world.queue.now_us
            is_late = False
        if self._blocks < len(world.watch.committed):
            self._blocks, self._grown_us = len(world.watch.committed), world.queue.now_us
        if is_late and written and world.scenario.has_reduced_budget:
            # The probe can wait behind a backlog, from which the majority commits steadily.
            has_committed = world.queue.now_us - self._grown_us < MICROS_PER_SECOND
        is_excused = is_late and self._has_missed_move()
        world.trace.coverage["bare majorities that lacked a voter's address"] += is_excused
        if has_committed or is_excused or not self._is_survivable(self.lost):
            world.network.heal(self._links)
            world.network.is_reliable = False
            while self.lost:
                world.nemesis.supervisor.release(self.lost.pop())
            return
        assert not is_late, (
            f"no {'commit' if written else 'read'} in {within_s} s without {self._names}: "
            f"{describe_nodes(self._remaining)}"
        )
        self._end_faults()  # a restart can damage a block again
        world.clients.read_then_write(self._random.choice(self._remaining), written.append)
        world.queue.after(PROBE_US, partial(self._probe, written))

    def _has_missed_move(self) -> bool:
        """Return whether a remaining voter has an outdated address of another voter."""
        keys = {key for form in self._world.watch.members.possible for key in form.voters}
        pairs = permutations([one for one in self._remaining if one.member in keys], 2)
        return any(
            voter.peers.get(other.member) not in {None, other.listens_at} for voter, other in pairs
        )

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
