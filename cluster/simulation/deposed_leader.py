"""Deposes a leader that has uncommitted blocks, and lets a lagging member fetch from it.

Random partitions rarely combine these steps:

1. Sometimes a follower is isolated while the others commit, so that it must fetch blocks later.
2. The leader is isolated instead, and seals requests that it cannot commit.
3. When another member leads, it receives requests too. Only the follower reaches the old leader.
4. The fault ends, and the old leader truncates its blocks.

Other faults often interrupt the steps, so half of the seeds also run them after healing.
"""

from functools import partial
from typing import Final

from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.targets import SkippedError
from bitnexus.cluster.simulation.events import Timers
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, SimulatedFault
from bitnexus.cluster.simulation.machine import Machine
from bitnexus.cluster.simulation.network import Link
from bitnexus.cluster.simulation.plans import RECIPES
from bitnexus.cluster.simulation.strikes import Stage, Undo, find_leader, links_of

MISSED_BLOCKS: Final = 6
"""More blocks than the smallest block cache holds."""
BLOCK_GAP_US: Final = 25_000
BURST: Final = 5
"""The number of requests that each of the two leaders receives at once."""
ELECTION_POLL_US: Final = 2_000


def depose_leader(world: Stage, injection: Injection) -> Undo:
    """Begin the steps, and return the function that ends them. Raises SkippedError."""
    leader = find_leader(world)
    others = [machine for machine in world.nemesis.supervisor.up() if machine is not leader]
    if leader is None or not others:
        raise SkippedError("there is no leader with a follower")
    random = injection.random
    steps = _Steps(world, leader, random.choice(others))
    world.trace.fault(world.queue.now_us, SimulatedFault.DEPOSED_LEADER, leader.name)
    if random.getrandbits(1):
        steps.isolate_follower()
    else:
        steps.isolate_leader()
    return steps.end


def depose_healthy_leader(world: Stage) -> bool:
    """Run the steps to their end, if the seed selects that. Return True if they ran."""
    kind, queue = SimulatedFault.DEPOSED_LEADER, world.queue
    random = world.scenario.stream(f"final {kind}")
    if kind not in world.scenario.fault_kinds() or random.getrandbits(1):
        return False
    injection = RECIPES[kind].draw(kind, 0.0, random)
    try:
        undo = depose_leader(world, injection)
    except SkippedError:
        return False
    queue.run_until(queue.now_us + int(injection.for_s * MICROS_PER_SECOND))
    undo()
    return True


class _Steps:
    def __init__(self, world: Stage, leader: Machine, follower: Machine) -> None:
        self._world, self._leader, self._follower = world, leader, follower
        self._cut: list[Link] = []
        self._timers = Timers(world.queue)

    def isolate_follower(self) -> None:
        self._cut_only(links_of(self._world, self._follower))
        write = partial(self._world.clients.write_together, self._leader, 1)
        for number in range(MISSED_BLOCKS):
            self._timers.after(number * BLOCK_GAP_US, write)
        self._timers.after(MISSED_BLOCKS * BLOCK_GAP_US, self.isolate_leader)

    def isolate_leader(self) -> None:
        self._cut_only(links_of(self._world, self._leader))
        self._world.clients.write_together(self._leader, BURST)
        self._await_successor()

    def end(self) -> None:
        self._timers.cancel()
        self._cut_only([])

    def _await_successor(self) -> None:
        successor = find_leader(self._world)
        if successor is None or successor is self._leader:
            self._timers.after(ELECTION_POLL_US, self._await_successor)
            return
        self._world.clients.write_together(successor, BURST)
        if successor is not self._follower:
            self._cut_only([link for link in self._cut if self._follower.number not in link])

    def _cut_only(self, links: list[Link]) -> None:
        self._world.network.heal(self._cut)
        self._world.network.cut(links)
        self._cut = links
