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

from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId
from bitnexus.node.config import split_address
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.report import Report
from bitnexus.node.runtime.monitors.member_tracker import MemberTracker

BUSY: Final = 0.75
"""The share of the time for which a busy event loop runs or waits for a processor."""
CALM: Final = 0.2
"""A loop that was busy stays above this share even if all of its writers move to followers."""
BUSY_CHECKS: Final = 2
CALM_CHECKS: Final = 5
"""The number of consecutive checks that start and end the busy state."""
NEAR_S: Final = 0.005
"""The longest round trip to a follower that takes over clients from a busy leader."""
TROUBLE_MEMORY_S: Final = 30.0
"""How long a follower takes over no clients after it has lagged or reported a problem."""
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


class RoutingAdvisor:
    """Keeps a node's `RoutingView` current, and selects the pool if the node leads."""

    def __init__(self, replica: Replica, tracker: MemberTracker) -> None:
        self._replica = replica
        self._raft = replica.raft
        self._tracker = tracker
        self._load = LoadMeter()
        self._relievers: tuple[MemberId, ...] = ()
        self._is_unfit = False
        self._view: RoutingView | None = None
        """The cached view, which is valid while `_view_leader` leads."""
        self._view_leader: MemberId | None = None

    @property
    def view(self) -> RoutingView:
        """The facts for the node's recommendations. They are cached for the HTTP responses."""
        if self._view is None or self._view_leader != self._raft.leader:
            self._view = self._make_view()
            self._view_leader = self._raft.leader
        return self._view

    @property
    def write_nodes(self) -> tuple[str, ...]:
        """The members over which clients should spread. Empty unless this leader is busy."""
        if self._raft.leader != self._raft.member or self.view.wants_all_writes:
            return ()
        return self.view.preferred(RequestKind.WRITE)

    def count_read(self) -> None:
        """Count a linearizable read of a client."""
        self._load.reads += 1

    def check(self, now_s: float, own_report: Report, *, has_lagged: bool) -> None:
        """Update the load, and the followers that can relieve this member if it leads."""
        members, version = self._tracker.members, own_report.version
        own = next((member for member in members if member.public_key == self._raft.member), None)
        self._is_unfit = has_lagged or own_report.is_slow
        self._relievers = ()
        if own is not None and self._raft.leader == own.public_key:
            self._relievers = tuple(
                member.public_key for member in members if self._can_relieve(member, own, version)
            )
        reports = [report for key in self._relievers if (report := self._tracker.last_report(key))]
        self._load.check(
            now_s,
            runnable_s=runnable_s(),
            applied=self._replica.transactions_applied,
            pool_reads_per_s=sum(report.reads_per_s for report in reports),
        )
        self.invalidate()

    def invalidate(self) -> None:
        """Discard the cached view, because a report or the load has changed."""
        self._view = None

    def with_load(self, report: Report) -> Report:
        """Return this node's report with its load and its relievers."""
        return msgspec.structs.replace(
            report,
            relievers=self._relievers,
            is_busy=self._load.is_busy,
            reads_per_s=self._load.reads_per_s,
        )

    def _make_view(self) -> RoutingView:
        names = {member.public_key: member.name for member in self._tracker.members}
        own = names.get(self._raft.member, "")
        leader = self._raft.leader
        is_busy = self._load.is_busy
        if leader is None or leader not in names:
            return RoutingView(own)
        is_leader = leader == self._raft.member
        source = self._tracker.last_report(leader)
        relievers = self._relievers if is_leader else source.relievers if source else ()
        return RoutingView(
            own,
            pool=tuple(names[key] for key in (leader, *relievers) if key in names),
            is_leader_busy=is_busy if is_leader else source is not None and source.is_busy,
            is_busy=is_busy,
            is_unfit=self._is_unfit and not is_leader,
        )

    def _can_relieve(self, member: Member, leader: Member, version: str) -> bool:
        """Return True for a near, healthy voter that serves requests exactly as the leader does."""
        key = member.public_key
        if (peer := self._tracker.peers.get(key)) is None or peer.report is None:
            return False
        return (
            key in self._raft.log.roster.latest.voters
            and peer.least_round_trip_s <= NEAR_S
            and self._tracker.checked_s - peer.troubled_s >= TROUBLE_MEMORY_S
            and not (self._tracker.is_silent(key) or peer.access_differs_s)
            and peer.report.version == version
            # On the leader's host, forwarding would take processor time from the leader.
            and split_address(member.peer)[0] != split_address(leader.peer)[0]
        )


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
