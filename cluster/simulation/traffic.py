"""Loses requests in flight, and keeps new requests arriving while earlier requests must finish.

The traffic ends as soon as the earlier requests have finished, so it costs little unless a request
starves. Silence finds a request that only a later request repeats. Sparse traffic finds a timer
that each new request restarts. Dense traffic finds a queue or a round in which new requests
overtake an old request.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from itertools import product
from random import Random
from typing import Final

from bitnexus.cluster.simulation.clients import TRAVEL_US
from bitnexus.cluster.simulation.events import Timers
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND
from bitnexus.cluster.simulation.machine import Machine
from bitnexus.cluster.simulation.strikes import Stage, find_leader

LOST_TYPES: Final = 0.4
"""The share of the types of message that one loss affects."""
LOSSES_US: Final = (5_000, 5_000, 150_000, 1_200_000)
"""The choices for the duration of a loss: for the first attempt alone, or for resends too."""
BURSTS: Final = (1, 1, 5)
"""The choices for the requests of each kind that a member receives. Five fill a small queue."""
SPARSE_GAPS_US: Final = (70_000, 200_000)
"""Shorter than the timeout of an append, and shorter than the timeout of any request."""
DENSE_GAPS_US: Final = (200, 1_000)
"""Shorter than a local round trip, and shorter than a commit."""
REQUEST_BYTES: Final = 200
LEAD: Final = 4
"""The number of dense requests that precede the requests which they may starve."""


def lose_requests(world: Stage, members: Sequence[Machine], random: Random) -> None:
    """Send requests to each member, and lose some types of message while they are in flight.

    No connection breaks, so only a timer can repair the loss.
    """
    network, queue = world.network, world.queue
    network.loses = cache(lambda _message_type: random.random() < LOST_TYPES)
    _send_to_each(world, members, random.choice(BURSTS))
    loss_us = random.choice(LOSSES_US) + 2 * world.scenario.conditions.round_trip_us
    queue.run_until(queue.now_us + loss_us)
    network.loses = lambda _message_type: False


@contextmanager
def traffic(
    world: Stage, members: Sequence[Machine], random: Random, *, is_dense: bool = False
) -> Iterator[None]:
    """Keep sending reads, writes, both or nothing. Dense traffic floods a single member."""
    conditions = world.scenario.conditions
    kinds = [world.clients.write_patiently, world.clients.read_patiently]
    sends = random.sample(kinds, 1 if is_dense else random.choice((0, 1, 1, 2, 2)))
    target = random.choice((find_leader(world), None)) or random.choice(members)
    targets = [target] if is_dense or not random.randrange(3) else members
    gap_us = max(random.choice(SPARSE_GAPS_US), conditions.round_trip_us)
    if is_dense:
        gap_us = random.choice(DENSE_GAPS_US) + conditions.round_trip_us // 4
        gap_us += int(REQUEST_BYTES * MICROS_PER_SECOND / conditions.bytes_per_s)
    timers = Timers(world.queue)
    # The members take turns, because a burst would fill a small queue whenever a resend is due.
    for send, machine in product(sends if world.scenario.varies_requests else (), targets):
        start_us = gap_us * targets.index(machine) // len(targets)
        timers.after(start_us, partial(timers.every, gap_us, partial(send, machine)))
    if is_dense:
        world.queue.run_until(world.queue.now_us + LEAD * gap_us)
        _send_to_each(world, members, 1)
        world.queue.run_until(world.queue.now_us + gap_us + TRAVEL_US)
    yield
    timers.cancel()


def _send_to_each(world: Stage, machines: Sequence[Machine], count: int) -> None:
    for machine, _ in product(machines, range(count)):
        world.clients.write_together(machine)
        world.clients.write_without_waiting(machine)
        world.clients.read_patiently(machine)
