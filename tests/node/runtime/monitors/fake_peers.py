"""A member monitor whose peers and Raft core are fakes."""

from types import SimpleNamespace

from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node import VERSION
from bitnexus.node.peers.refusals import Refusals
from bitnexus.node.peers.report import Report, encode_report
from bitnexus.node.runtime.monitors.member_monitor import MemberMonitor

REPORT = Report(0, 0, 5, 9, "", (), VERSION, echo_us=2**62)
"""Its echo acknowledges a report, but lies in the future, so it measures no round trip."""
IDS = (b"a" * 32, b"b" * 32, b"c" * 32)
A, B, C = IDS


class MonitorStage:
    """Member a with two peers, a fake core and fake connections."""

    def __init__(self):
        members = tuple(Member(f"node{n}", key, "h:1", "h:2") for n, key in enumerate(IDS, 1))
        roster = SimpleNamespace(latest=Membership(members), latest_index=0, former=lambda _: {})
        log = SimpleNamespace(commit_index=0, roster=roster)
        self.raft = SimpleNamespace(member=A, leader=A, log=log)
        self.replica = SimpleNamespace(
            raft=self.raft, halt_reason=None, no_space_reason="", transactions_applied=0
        )
        self.replica.applied_index = 0
        self.replica.format_switch = SimpleNamespace(applied_format=1)
        self.own = REPORT
        self.connected = {B, C}
        self.refusals = Refusals()
        self.sent = []
        self.now_s = 100.0
        self.monitor = MemberMonitor(
            self.replica,
            own_report=lambda: self.own,
            connected=lambda: self.connected,
            send=lambda member, _lane, raw: self.sent.append((member, raw)) is None,
            refusals=lambda: self.refusals,
            clock_us=lambda: round(self.now_s * 1_000_000),
        )
        self.tracker = self.monitor.tracker
        self.health = self.monitor.health
        self.routing = self.monitor.routing
        self.monitor.check(self.now_s)

    def pass_time(self, seconds, **reports):
        """Run a check every second, each followed by reports from the given members."""
        for _ in range(seconds):
            self.now_s += 1
            self.monitor.check(self.now_s)
            for name, report in reports.items():
                self.monitor.receive(name.encode() * 32, encode_report(report))

    @property
    def words(self):
        verdict = self.health.verdict()
        return f"{verdict.state}: {verdict.text}"
