"""Restarts crashed machines, and notifies their peers of lost and restored connections."""

from collections import Counter
from functools import partial
from typing import Final

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND
from bitnexus.cluster.simulation.machine import Cluster, Machine

MIN_RESTART_US: Final = 20_000
DISCONNECT_US: Final = 2_000
RECONNECT_US: Final = 5_000


class Supervisor:
    def __init__(self, world: Cluster) -> None:
        self.mean_s = 1.0
        """The mean delay of a restart, in addition to `MIN_RESTART_US`."""
        self.crashes: Counter[int] = Counter()
        """The number of exits and failed boots, by machine."""
        self._random = world.scenario.stream("restarts")
        self._queue, self._network = world.queue, world.network
        self._machines = world.machines
        self._held: Counter[int] = Counter()
        for machine in self._machines:
            machine.on_crash = self.crashed

    def crashed(self, machine: Machine) -> None:
        """Schedule the restart of a machine, and notify the peers that can reach it."""
        self.crashes[machine.number] += 1
        delay_us = int(self._random.expovariate(1.0) * self.mean_s * MICROS_PER_SECOND)
        self._queue.after(delay_us + MIN_RESTART_US, partial(self.start, machine))
        for other in self.up():
            link = machine.number, other.number
            self._network.crashed(*link)
            if not self._network.is_cut(*link):
                delay_us = self._network.one_way_us(*link) + self._random.randrange(DISCONNECT_US)
                self._queue.after(delay_us, partial(other.hint_unreachable, machine.member))

    def start(self, machine: Machine) -> None:
        """Start a machine, unless it is running or a fault holds it down."""
        if machine.replica is not None or self.is_held(machine):
            return
        machine.start()
        for other in self.up():
            if other is not machine:
                delay_us = self._network.one_way_us(machine.number, other.number) + RECONNECT_US
                self._queue.after(delay_us, partial(other.hint_reachable, machine.member))

    def hold(self, machine: Machine) -> None:
        """Prevent restarts of a machine until the matching `release`."""
        self._held[machine.number] += 1

    def release(self, machine: Machine) -> None:
        """Undo one `hold`, and start the machine if no other hold remains."""
        self._held[machine.number] -= 1
        assert self._held[machine.number] >= 0, "each release must match an earlier hold"
        self.start(machine)

    def is_held(self, machine: Machine) -> bool:
        return self._held[machine.number] > 0

    def up(self) -> list[Machine]:
        return [machine for machine in self._machines if machine.replica is not None]
