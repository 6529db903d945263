"""Checks that a bare majority serves reads and writes while the other nodes stay away.

Healing all nodes would hide a cluster that waits for one particular node. This fault therefore cuts
off as many nodes as the cluster tolerates, and sometimes crashes them or the others too. All other
faults pause, because a lost or delayed message can break the fixed rhythm in which two nodes make
no progress. Each remaining voter must then serve a read, and after that a write.
"""

from collections.abc import Callable
from functools import partial
from itertools import permutations
from typing import Final

from bitnexus.cluster.simulation.deadlines import Deadline
from bitnexus.cluster.simulation.faults import CRASHES, SimulatedFault
from bitnexus.cluster.simulation.machine import Machine
from bitnexus.cluster.simulation.network import Link
from bitnexus.cluster.simulation.strikes import POLL_US, Stage, find_leader, links_of
from bitnexus.cluster.simulation.stuck import describe_nodes

STEPS: Final = 3
"""A learner campaigns late, and a fetch from each absent node must first time out."""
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
        self._may_crash = any(map(rates.get, CRASHES))

    def maybe_begin(self, event: str, machine: Machine, rarity: float) -> None:
        """Sometimes begin after an event at `machine`."""
        if self._random.random() < self._rate * rarity:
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
            world.clients.write_together(machine)  # a leader seals a block that it cannot commit
            if self._may_crash and machine.replica is not None and random.getrandbits(1):
                machine.crash(SimulatedFault.BARE_MAJORITY)
        if self._may_crash and random.random() < POWER_FAILURES:
            for machine in self._remaining:
                machine.crash(SimulatedFault.BARE_MAJORITY)
        world.network.cut(self._links)
        world.network.is_reliable = True
        self._end_faults()
        self._poll("read", world.clients.probe_reads(self._voters), Deadline(world, steps=STEPS))

    def _poll(self, request: str, waiting: list[Machine], deadline: Deadline) -> None:
        """Wait for the voters' responses, unless no connected majority remains."""
        world = self._world
        waiting[:] = [voter for voter in self._voters if voter in waiting]
        if (deadline.is_over and self._has_missed_move()) or not self._is_survivable(self.lost):
            waiting.clear()
            self._end()
        elif waiting:
            assert not deadline.is_over, (
                f"no {request} at {waiting[0].name} in {deadline.allowed_s:.0f} s "
                f"without {self._names}: {describe_nodes(self._remaining)}"
            )
            self._end_faults()  # a restart can damage a block again
            world.queue.after(POLL_US, partial(self._poll, request, waiting, deadline))
        elif request == "read":
            waiting = world.clients.probe_writes(self._voters)
            self._poll("commit", waiting, Deadline(world, steps=STEPS))
        else:
            world.trace.coverage["commits by a bare majority"] += 1
            self._end()

    def _end(self) -> None:
        self._world.network.heal(self._links)
        self._world.network.is_reliable = False
        while self.lost:
            self._world.nemesis.supervisor.release(self.lost.pop())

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
    def _voters(self) -> list[Machine]:
        voters = self._world.watch.members.present.voters
        return [machine for machine in self._remaining if machine.member in voters]

    @property
    def _names(self) -> str:
        return ", ".join(machine.name for machine in self.lost)

    @property
    def _links(self) -> list[Link]:
        return [link for machine in self.lost for link in links_of(self._world, machine)]
