"""Decides which members a node recommends to its clients, for each kind of request.

The *pool* is the leader and its near, healthy voters. The leader lists it in its reports, so all
members recommend the same nodes. Each client ranks the members at random, once, and uses the first
that is recommended. Independent clients therefore spread evenly, and move only if the list changes.

A write through a follower costs an extra hop, but the follower takes over more than half of the
leader's work. Writers therefore use the leader unless it is busy, and the pool otherwise. A reader
stays at its node unless that node is busy or unfit. A busy leader recommends the pool for both
kinds, so a client that reads and writes never receives two recommendations that it cannot follow.
"""

import time
from enum import IntEnum
from pathlib import Path
from typing import Final

import msgspec

BUSY: Final = 0.75
"""The share of the time for which a busy event loop runs or waits for a processor."""
CALM: Final = 0.2
"""A loop that was busy stays above this share even if all of its writers move to followers."""
BUSY_CHECKS: Final = 2
CALM_CHECKS: Final = 5
"""The number of consecutive checks that start and end the busy state."""
_SCHEDSTAT: Final = Path("/proc/thread-self/schedstat")


class RequestKind(IntEnum):
    """The kinds of request for which a node recommends different members."""

    WRITE = 0
    LINEARIZABLE_READ = 1
    LOCAL_READ = 2


class RoutingView(msgspec.Struct, frozen=True):
    """The facts on which a node bases its recommendations. Members are given by name."""

    node: str = ""
    """This node, or an empty string if it is not a member."""
    pool: tuple[str, ...] = ()
    """The leader, followed by the members that can relieve it. Empty without a leader."""
    is_leader_busy: bool = False
    is_busy: bool = False
    is_unfit: bool = False
    """True if this node is a follower that is slow or lags."""

    @property
    def wants_all_writes(self) -> bool:
        """True if this node leads, and recommends no follower for writes."""
        return self.preferred(RequestKind.WRITE) == (self.node,) == self.pool[:1]

    def preferred(self, kind: RequestKind) -> tuple[str, ...]:
        """Return the members to which such requests should go. If empty, the client should stay."""
        pool = self.pool
        if self.is_unfit:  # the leader learns this up to a second later
            pool = tuple(name for name in pool if name != self.node)
        if kind is RequestKind.WRITE:
            return pool if self.is_leader_busy else pool[:1]
        is_crowded = kind is RequestKind.LINEARIZABLE_READ and self.is_busy and self.node in pool
        return pool if self.is_unfit or is_crowded else ()


class LoadMeter:
    """Tracks whether one event loop is busy.

    Spreading lowers the loop's load, but not the demand. The busy state therefore ends only after
    the demand has fallen, including the reads that have moved to other members.
    """

    def __init__(self) -> None:
        self.reads = 0
        """The number of linearizable reads that this node has received."""
        self.reads_per_s = 0
        self.is_busy = False
        self._last: tuple[float, float, int, int] | None = None
        self._busy_rate = 0.0
        """The demand, in transactions and reads per second, when the loop was last busy."""
        self._usual_pool_reads_per_s = 0
        """The other members' rate of reads before the loop became busy."""
        self._checks = 0
        """The number of consecutive checks that call for the opposite state."""

    def check(
        self, now_s: float, *, runnable_s: float, applied: int, pool_reads_per_s: int
    ) -> None:
        """Record the totals of `runnable_s()` and of applied transactions, about once a second."""
        last, self._last = self._last, (now_s, runnable_s, applied, self.reads)
        if last is None or (passed_s := now_s - last[0]) <= 0:
            return
        load = (runnable_s - last[1]) / passed_s
        self.reads_per_s = round((self.reads - last[3]) / passed_s)
        own_rate = (applied - last[2]) / passed_s + self.reads_per_s
        if not self.is_busy:
            self._usual_pool_reads_per_s = pool_reads_per_s
        rate = own_rate + max(0, pool_reads_per_s - self._usual_pool_reads_per_s)
        is_busy = load >= BUSY and own_rate > 0
        if is_busy:
            self._busy_rate = rate
        # `load * rate / own_rate` estimates the load that the return of the readers would cause.
        is_calm = load * rate < CALM * own_rate or rate < self._busy_rate / 2
        self._checks = self._checks + 1 if (is_calm if self.is_busy else is_busy) else 0
        if self._checks == (CALM_CHECKS if self.is_busy else BUSY_CHECKS):
            self.is_busy = not self.is_busy
            self._checks = 0


def runnable_s() -> float:
    """Return the seconds for which this thread has run or waited for a processor.

    The wait counts, because a CPU quota or a busy host can keep a loop far below a full core.
    """
    try:
        running_ns, waiting_ns, _ = _SCHEDSTAT.read_bytes().split()
    except OSError:  # the kernel does not report the wait
        return time.thread_time()
    return (int(running_ns) + int(waiting_ns)) / 1e9
