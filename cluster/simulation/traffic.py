"""Keeps new requests arriving while earlier requests must finish, which exposes starvation.

The traffic ends as soon as the earlier requests have finished, so it costs little unless a request
starves. Sparse traffic finds a timer that each new request restarts. Dense traffic finds a queue or
a round in which new requests overtake an old request.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from bitnexus.cluster.simulation.events import Timers
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, SimulatedFault
from bitnexus.cluster.simulation.machine import Machine
from bitnexus.cluster.simulation.strikes import RESET_US, Stage, find_leader, links_of

SPARSE_GAP_US: Final = 200_000
"""Shorter than the timeout of any request."""
DENSE_GAPS_US: Final = (200, 1_000)
"""Shorter than a local round trip, and shorter than a commit."""
REQUEST_BYTES: Final = 200
LEAD: Final = 4
"""The number of dense requests that precede the requests which they may starve."""


@contextmanager
def sparse_traffic(world: Stage) -> Iterator[None]:
    """Send a last request to each node, and then traffic to the nodes with unfinished requests.

    Enter this before the faults end. A short cut adds a loss that only a timer can repair.
    """
    random, queue, clients = world.scenario.stream("sparse traffic"), world.queue, world.clients
    links = []
    if SimulatedFault.LINK in world.scenario.fault_kinds():
        victim = random.choice(world.machines)
        world.trace.fault(queue.now_us, SimulatedFault.LINK, victim.name)
        links = links_of(world, victim)
    world.network.cut(links)
    _send_to_each(world, world.nemesis.supervisor.up())
    queue.run_until(queue.now_us + RESET_US)
    world.network.heal(links)
    healed_us = queue.now_us

    def send() -> None:
        for machine in world.machines:
            is_member = machine.member in world.watch.members.present.keys
            if is_member and clients.unfinished(machine, healed_us):
                clients.write_patiently(machine)
                clients.read_patiently(machine)

    timers = Timers(queue).every(SPARSE_GAP_US, send)
    yield
    timers.cancel()


@contextmanager
def dense_traffic(world: Stage, members: Sequence[Machine]) -> Iterator[None]:
    """Flood one member of a healthy cluster with reads or writes, and send requests to each."""
    random, conditions = world.scenario.stream("dense traffic"), world.scenario.conditions
    target = random.choice((find_leader(world), None)) or random.choice(members)
    send = random.choice((world.clients.write_patiently, world.clients.read_patiently))
    gap_us = random.choice(DENSE_GAPS_US) + conditions.round_trip_us // 4
    gap_us += int(REQUEST_BYTES * MICROS_PER_SECOND / conditions.bytes_per_s)
    world.trace.line(world.queue.now_us, f"{target.name} gets a request every {gap_us} µs")
    timers = Timers(world.queue).every(gap_us, lambda: send(target))
    world.queue.run_until(world.queue.now_us + LEAD * gap_us)
    _send_to_each(world, members)
    world.queue.run_until(world.queue.now_us + gap_us + DENSE_GAPS_US[0])
    yield
    timers.cancel()


def _send_to_each(world: Stage, machines: Sequence[Machine]) -> None:
    for machine in machines:
        world.clients.write_together(machine, 1)
        world.clients.write_without_waiting(machine)
        world.clients.read_patiently(machine)
