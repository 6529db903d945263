"""Exchanges reports with the other members, and runs the checks that depend on those reports.

Every second, each member sends a `Report` to all other members. Followers therefore have the same
view as the leader, and a silent member is detected on an idle cluster too. A pause of this process
does not count as silence of the other members. Consensus does not depend on this module.
"""

import asyncio
import time
from collections.abc import Callable, Collection
from typing import Final

from bitnexus.consensus.messages import MemberId
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.refusals import Refusals
from bitnexus.node.peers.report import Report, decode_report, encode_report
from bitnexus.node.runtime.monitors.cluster_health import ClusterHealth
from bitnexus.node.runtime.monitors.member_tracker import MemberTracker
from bitnexus.node.runtime.monitors.routing import RoutingAdvisor
from bitnexus.node.runtime.reporting.throughput import ThroughputMeter

CHECK_INTERVAL_S: Final = 1.0


class MemberMonitor:
    """Updates `tracker`, `health`, `routing` and `throughput`. Use it from one asyncio loop."""

    def __init__(
        self,
        replica: Replica,
        *,
        own_report: Callable[[], Report],
        connected: Callable[[], Collection[MemberId]],
        send: Callable[[MemberId, Channel, bytes], bool],
        refusals: Callable[[], Refusals] = Refusals,
        clock_us: Callable[[], int] = lambda: time.monotonic_ns() // 1_000,
    ) -> None:
        """`connected` returns the members to which this node is connected."""
        self._replica = replica
        self._own_report = own_report
        self._send = send
        self.tracker = MemberTracker(replica, connected, clock_us)
        self.health = ClusterHealth(replica, self.tracker, own_report, refusals)
        self.routing = RoutingAdvisor(replica, self.tracker)
        self.throughput = ThroughputMeter()
        self._checked_s: float | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start checking the members and sending reports, immediately and then every second."""
        loop = asyncio.get_running_loop()
        # The timer comes first, so that an exception costs one report and not all later reports.
        self._timer = loop.call_later(CHECK_INTERVAL_S, self.start)
        self.check(loop.time())

    def stop(self) -> None:
        """Stop checking and reporting. Safe to call more than once."""
        if self._timer is not None:
            self._timer.cancel()

    def check(self, now_s: float) -> None:
        """Update all parts, and send this member's report to the other members."""
        passed_s = (
            0.0 if self._checked_s is None else min(now_s - self._checked_s, 2 * CHECK_INTERVAL_S)
        )
        self._checked_s = now_s
        has_lagged = self.tracker.is_behind  # before the tracker advances its commit index
        self.tracker.check(now_s, passed_s)
        self.health.check(passed_s)
        self.throughput.check(now_s, self._replica.transactions_applied)
        report = self._own_report()
        self.health.check_access(report.access_digest, passed_s)
        self.routing.check(now_s, report, has_lagged=has_lagged)
        self._send_report(report)

    def report_now(self) -> None:
        """Send an extra report, because a member may be waiting for this node's applied index."""
        if self._timer is not None and not self._timer.cancelled():
            self._send_report(self._own_report())

    def receive(self, source: MemberId, raw: bytes) -> bool:
        """Process a peer's message if it is a report. Return False for any other message."""
        report = decode_report(raw)
        if report is None:
            return False
        self.tracker.record(source, report)
        self.routing.invalidate()
        return True

    def _send_report(self, report: Report) -> None:
        for key, stamped in self.tracker.stamp(self.routing.with_load(report)):
            self._send(key, Channel.CONTROL, encode_report(stamped))
