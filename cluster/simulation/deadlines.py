"""The one rule for the time within which a cluster without faults must finish a request.

A deadline is fixed when the request begins, so progress on other work never extends it. It allows
`STEP_S` and `ROUND_TRIPS` for elections and timeouts, and the time in which the seed's network and
limits can process the work ahead: the accepted writes, the holds that expire meanwhile, the blocks
that the slowest node has yet to be sent or to apply, and the damaged blocks.
"""

from itertools import chain
from math import ceil
from typing import Final

from bitnexus.cluster.simulation.events import WALL_US
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND
from bitnexus.cluster.simulation.rejoins import REJOIN_S
from bitnexus.cluster.simulation.strikes import Stage
from bitnexus.node.member.block_repair import ANSWER_TIMEOUT_US
from bitnexus.node.member.expiries import SLICE_US, TIME_PER_WORK

STEP_S: Final = 5
ROUND_TRIPS: Final = 100
ROUND_TRIPS_PER_BLOCK: Final = 2
OPERATION_BYTES: Final = 2_000
"""An upper bound on the average bytes that a connection carries for one operation."""


class Deadline:
    def __init__(self, world: Stage, *, steps: int = 1, backoff_us: int = 0) -> None:
        """Begin a request of `steps` sequential steps, whose next resend may take `backoff_us`."""
        self._world = world
        self._began_us = world.queue.now_us
        self._earlier_rejoins = world.administrator.rejoins.count
        self._allowed_us = steps * STEP_S * MICROS_PER_SECOND + backoff_us + work_ahead_us(world)

    @property
    def allowed_s(self) -> float:
        """The time from the start to the deadline. A fault lasts until its operator has acted."""
        has_rejoined = self._world.administrator.rejoins.count > self._earlier_rejoins
        return self._allowed_us / MICROS_PER_SECOND + (REJOIN_S if has_rejoined else 0)

    @property
    def is_over(self) -> bool:
        return self._world.queue.now_us - self._began_us >= self.allowed_s * MICROS_PER_SECOND


def work_ahead_us(world: Stage) -> int:
    """Return the time that the network, and the work that precedes a new request, can take."""
    conditions, committed = world.scenario.conditions, world.watch.committed
    machines = [machine for machine in world.machines if machine.in_service]
    members = [up for machine in machines if (up := machine.replica) and not up.raft.removed_at]
    followers = [up.raft.leadership.followers.values() for up in members if up.raft.leadership]
    next_indexes = [progress.next_index for progress in chain(*followers)]
    next_indexes += [up.applied_index + 1 for up in members]
    unapplied = committed[min(next_indexes, default=1) :]
    time_us = max(WALL_US + world.queue.now_us, committed[-1].timestamp_us)
    operations = len(world.watch.replay.overdue(time_us + STEP_S * MICROS_PER_SECOND))
    operations += sum(up.load.waiting + up.load.queued for up in members)
    operations += sum(len(block.transactions) for block in unapplied)
    blocks = len(unapplied) + ceil(operations / conditions.operations_per_block)
    block_us = ROUND_TRIPS_PER_BLOCK * conditions.round_trip_us + SLICE_US * TIME_PER_WORK
    damaged = sum(len(machine.chain.damaged) for machine in machines)
    return (
        ROUND_TRIPS * conditions.round_trip_us
        + world.network.queued_us
        + blocks * block_us
        + int(operations * OPERATION_BYTES * MICROS_PER_SECOND / conditions.bytes_per_s)
        + damaged * ANSWER_TIMEOUT_US
    )
