"""Restarts members from older copies of their disks, and moves whole clusters.

The fault copies every disk, and lets the cluster continue, often without one member. It then does
one of the following, often while another member or a copy of the chain is unreachable:

- It restores one voter's older disk.
- It moves all voters, restores the older disk of at most one, and may turn backups on.
- It restores all older disks while one copy has the last committed block. No voter may take part
  then, so the fault ends by putting the newest disks back.

Each case leaves a trace of every committed block, so the watch needs no exception for lost blocks.
A run with this fault runs the production guard on every machine.
"""

from dataclasses import replace
from functools import partial
from random import Random
from typing import Final, NamedTuple

from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.targets import SkippedError
from bitnexus.cluster.simulation.events import Timers
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, SimulatedFault
from bitnexus.cluster.simulation.guard_host import GuardHost, Markers, SimulatedCopy
from bitnexus.cluster.simulation.machine import Machine
from bitnexus.cluster.simulation.network import Link
from bitnexus.cluster.simulation.strikes import Stage, Undo, find_leader, links_of
from bitnexus.consensus.block import Block
from bitnexus.consensus.ready import HardState
from bitnexus.node.system.files.recovery_marker import COPY_SETTINGS

KIND: Final = SimulatedFault.OLDER_DISK
WRITE_US: Final = 300_000
"""The longest delay between two writes to a copy of the chain."""
RESTORED_AFTER: Final = 0.25
"""The share of the fault's duration between copying the disks and restoring them."""


class _Image(NamedTuple):
    """The content of a data directory, except for the index, which a start rebuilds."""

    hard_state: HardState
    blocks: list[Block]
    markers: Markers


class Restores:
    """The copies of the chain, the markers and guards of all machines, and the fault."""

    def __init__(self, world: Stage) -> None:
        self._world = world
        self._is_enabled = KIND in world.scenario.fault_kinds() and not world.scenario.plan
        self._random = random = world.scenario.stream("guards")
        settings = random.sample(COPY_SETTINGS, random.randint(0, len(COPY_SETTINGS)))
        self._copies = {name: SimulatedCopy(0) for name in settings}
        used = frozenset(self._copies)
        self._markers = {machine.number: Markers(used=used) for machine in world.machines}
        self._hosts: dict[int, GuardHost] = {}
        self._is_active = False
        self._cut: list[Link] = []
        self._set_aside: dict[Machine, _Image] = {}
        if self._is_enabled:
            self._write_copy()

    def booted(self, machine: Machine) -> None:
        """Give a new process its guard."""
        if self._is_enabled:
            markers = self._markers[machine.number]
            host = GuardHost(self._world, machine, markers, self._copies, self._random)
            self._hosts[machine.number] = host

    def strike(self, world: Stage, injection: Injection) -> Undo:
        """Begin the fault, and return the function that ends it. Raises SkippedError."""
        if world.scenario.plan:
            raise SkippedError("a scenario's faults could change the members or damage the disks")
        if self._is_active or any(markers.is_unconfirmed for markers in self._markers.values()):
            raise SkippedError("an earlier restore is not confirmed yet")
        if (leader := find_leader(world)) is None:
            raise SkippedError("there is no leader")
        self._is_active = True
        random, timers = injection.random, Timers(world.queue)
        images = {machine: self._image(machine) for machine in world.machines}
        followers = [machine for machine in world.machines if machine is not leader]
        lagging = random.choice([None, *followers])
        self._isolate(lagging)
        world.clients.write_together(leader)
        after_us = int(RESTORED_AFTER * injection.for_s * MICROS_PER_SECOND)
        timers.after(after_us, partial(self._restore, images, lagging, random))
        return partial(self._end, timers)

    def _restore(
        self, images: dict[Machine, _Image], lagging: Machine | None, random: Random
    ) -> None:
        world, machines = self._world, self._world.machines
        last = world.watch.committed[-1]
        used = sorted(frozenset.intersection(*(image.markers.used for image in images.values())))
        is_lost = all(last not in image.blocks for image in images.values())
        victim, *others = sorted(
            random.sample(machines, len(machines)), key=lambda machine: machine is lagging
        )
        older = [victim] if others else []
        self._isolate(others[0] if others and random.randrange(4) else None)
        for copy in self._copies.values():
            copy.is_readable = bool(random.getrandbits(1))
        if used and last.index and is_lost and random.getrandbits(1):
            self._copies[random.choice(used)].end = last.index
            self._set_aside = {machine: self._image(machine) for machine in machines}
            text = "all nodes"
        elif older and random.randrange(3):
            images = {machine: images[machine] for machine in older}
            text = victim.name
        else:
            images |= {
                machine: self._image(machine) for machine in machines if machine not in older
            }
            self._copies.setdefault(random.choice(COPY_SETTINGS), SimulatedCopy())
            text = "a move of all nodes"
        world.trace.fault(world.queue.now_us, KIND, text)
        # The only voter also stands in for a recovered node, whose old site has paid since.
        self._install(images, is_recovered=len(machines) == 1 and bool(random.getrandbits(1)))

    def _end(self, timers: Timers) -> None:
        timers.cancel()
        self._isolate(None)
        for copy in self._copies.values():
            copy.is_readable = True
        self._install(self._set_aside, is_recovered=False)
        self._set_aside = {}
        self._is_active = False

    def _image(self, machine: Machine) -> _Image:
        chain = machine.chain
        blocks = [chain.stored_block(index) for index in range(1, chain.last_index + 1)]
        return _Image(chain.hard_state, blocks, replace(self._markers[machine.number]))

    def _install(self, images: dict[Machine, _Image], *, is_recovered: bool) -> None:
        """Stop the machines, and replace their disks. The supervisor then restarts them."""
        for machine in images:
            machine.crash(KIND)
        for machine, image in images.items():
            machine.restore(image.hard_state, image.blocks)
            markers = replace(image.markers, is_unconfirmed=True, is_recovered=is_recovered)
            self._markers[machine.number] = markers
            self._world.watch.restored(machine)

    def _isolate(self, machine: Machine | None) -> None:
        self._world.network.heal(self._cut)
        self._cut = [] if machine is None else links_of(self._world, machine)
        self._world.network.cut(self._cut)

    def _write_copy(self) -> None:
        """Let a random node write to a random copy if its guard permits that, and repeat."""
        world, random = self._world, self._random
        world.queue.after(random.randrange(WRITE_US), self._write_copy)
        machine, name = random.choice(world.machines), random.choice(COPY_SETTINGS)
        copy = self._copies.get(name)
        if machine.replica is None or copy is None or not copy.is_readable:
            return
        if self._hosts[machine.number].guard.decision.may_publish:
            copy.end = max(copy.end or 0, machine.running.applied_index)
            for markers in self._markers.values():
                if not markers.is_unconfirmed:
                    markers.used |= {name}
