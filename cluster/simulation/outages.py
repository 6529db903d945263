"""Long outages of an otherwise healthy cluster, after which every backoff must end at once.

Random faults last a few seconds, so the delays of retries stay short. An outage lets them grow,
while accepted writes and a damaged block wait. It costs little CPU time, because no client runs.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from bitnexus.cluster.simulation.disk import DiskFullness
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, SimulatedFault
from bitnexus.cluster.simulation.limits import reduce_limits
from bitnexus.cluster.simulation.machine import Machine
from bitnexus.cluster.simulation.strikes import POLL_US, Stage, find_leader, links_of
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.storage.errors import DamagedBlockError

OUTAGE_S: Final = (30, 50)
NOTICED_US: Final = 2 * MICROS_PER_SECOND
"""The time after which a leader knows of all full disks."""
WRITES: Final = 3
"""The number of accepted writes at each of two nodes. They fill the smallest queue."""


def maybe_run_outage(world: Stage, members: Sequence[Machine]) -> bool:
    """Run one outage to its end if the seed selects it. Return True if so."""
    kind, queue = SimulatedFault.OUTAGE, world.queue
    random, leader = world.scenario.stream(f"nemesis {kind}"), find_leader(world)
    followers = [machine for machine in members if machine is not leader]
    if random.random() >= world.scenario.rates().get(kind, 0.0) or not (leader and followers):
        return False
    follower = random.choice(followers)
    victim = random.choice((leader, follower))
    outages = {"stopped peers": _stop_peers, "isolation": _isolate, "full disks": _fill_disks}
    name = random.choice(list(outages))
    if world.limits.transactions < QueueLimits().transactions and random.randrange(3):
        name, victim = "overload", leader
    world.trace.fault(queue.now_us, kind, f"{name} at {victim.name}")
    with outages.get(name, _overload)(world, victim, members):
        _damage_oldest_write(world, victim)
        for machine in (leader, follower):
            for _ in range(WRITES):
                world.clients.write_without_waiting(machine)
            queue.run_until(queue.now_us + POLL_US)
        queue.run_until(queue.now_us + int(random.uniform(*OUTAGE_S) * MICROS_PER_SECOND))
        world.trace.line(queue.now_us, "HEAL")
    return True


@contextmanager
def _stop_peers(world: Stage, victim: Machine, members: Sequence[Machine]) -> Iterator[None]:
    peers = [machine for machine in members if machine is not victim]
    for peer in peers:
        world.nemesis.supervisor.hold(peer)
        peer.crash(SimulatedFault.OUTAGE)
    yield
    for peer in peers:
        world.nemesis.supervisor.release(peer)


@contextmanager
def _isolate(world: Stage, victim: Machine, members: Sequence[Machine]) -> Iterator[None]:
    """Cut a member off. A real connection does not survive that long, so both ends reconnect."""
    links = links_of(world, victim)
    world.network.cut(links)
    yield
    world.network.heal(links)
    for peer in members:
        if peer is not victim:
            peer.hint_reachable(victim.member)
            victim.hint_reachable(peer.member)


@contextmanager
def _fill_disks(world: Stage, _victim: Machine, members: Sequence[Machine]) -> Iterator[None]:
    """Fill all disks, or just so many that no majority has free space."""
    random = world.scenario.stream("full disks")
    full = random.sample(members, random.choice((len(members), (len(members) + 1) // 2)))
    for machine in full:
        machine.disk.fill(DiskFullness.NONE_FOR_BLOCKS)
    if len(full) < len(members):
        world.queue.run_until(world.queue.now_us + NOTICED_US)
    yield
    for machine in full:
        machine.disk.free(DiskFullness.NONE_FOR_BLOCKS)


@contextmanager
def _overload(_world: Stage, leader: Machine, _members: Sequence[Machine]) -> Iterator[None]:
    """Keep the leader's queue and its overflow full, as clients do that outpace the leader."""
    replica = leader.running
    replica.is_sealing_paused = True
    with reduce_limits({"OVERFLOW_FACTOR": 0}):
        yield
    leader.call(lambda _: setattr(replica, "is_sealing_paused", False))


def _damage_oldest_write(world: Stage, machine: Machine) -> None:
    """Damage a block that has probably left the memory, so that only a peer can supply it."""
    index = world.watch.entries[0].row.place[0]
    if index < machine.index.applied_index:
        machine.chain.damaged.add(index)
        machine.reads.damaged(DamagedBlockError(index, "a flipped bit"))
