"""Derives the health of each member, the cluster's verdict and the cluster-wide alarms."""

from collections.abc import Callable
from typing import Final

from bitnexus.consensus.alarms import CONDITIONS, Alarm, AlarmCode
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.quorum import majority_of
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.refusals import UNKNOWN_KEY_ADVICE, Refusals, refused_advice
from bitnexus.node.peers.report import OLDEST_PEER, Report
from bitnexus.node.protocol.outcomes import HealthSummary, MemberHealth, MemberState, VerdictState
from bitnexus.node.runtime.monitors.member_tracker import MemberTracker, PeerState
from bitnexus.node.system.log import get_logger

_log = get_logger("members")

ALARM_S: Final = 10.0
"""How long a problem must last to raise an alarm, so that a normal restart raises none."""
_START_MAJORITY: Final = "Start a majority of the members, and check the network between them"
_START_ALL: Final = "A voter is unconfirmed. Start all voters, and read that voter's alarm PENDING"
_NOT_JOINED: Final = (
    "node has not joined the cluster yet. It needs `bitnexus member add` or `bitnexus member "
    "replace`, and a connection to the leader"
)


class ClusterHealth:
    """Reports the problems of the cluster to operators, from the viewpoint of one node."""

    def __init__(
        self,
        replica: Replica,
        tracker: MemberTracker,
        own_report: Callable[[], Report],
        refusals: Callable[[], Refusals],
    ) -> None:
        self._replica = replica
        self._raft = replica.raft
        self._tracker = tracker
        self._own_report = own_report
        self._refusals = refusals
        self._leaderless_s = 0.0
        self._has_quorum = True
        self._lost: set[MemberId] = set()
        """The members whose silence has been logged."""

    def check(self, passed_s: float) -> None:
        """Advance the time without a leader, and log the changes of the members and the quorum."""
        self._leaderless_s = 0.0 if self._raft.leader is not None else self._leaderless_s + passed_s
        self._lost.intersection_update(self._tracker.peers)
        if not self._tracker.is_joining:
            for member, peer in self._tracker.others():
                self._note_silence(member, peer)
            self._note_quorum()

    def check_access(self, own_digest: bytes, passed_s: float) -> None:
        """Compare the members' access files with the local file, and log a new alarm."""
        before = self.access_alarm
        self._tracker.compare_access(own_digest, passed_s)
        if (alarm := self.access_alarm) not in {None, before}:
            _log.warning("access_files_differ", detail=str(alarm))

    def by_member(self) -> dict[MemberId, MemberHealth]:
        """Return the health of every member, including this member."""
        return {
            member.public_key: self._own_health()
            if member.public_key == self._raft.member
            else self._health_of(member.public_key)
            for member in self._tracker.members
        }

    def in_service(self) -> set[MemberId]:
        """Return the members that serve this history. A connection does not show that."""
        return {
            member
            for member, health in self.by_member().items()
            if health.state in {MemberState.IN_STEP, MemberState.BEHIND}
            and AlarmCode.SUPERSEDED not in self._codes(member)
        }

    def count(self, state: MemberState) -> int:
        """Return the number of members in `state`."""
        return sum(one.state is state for one in self.by_member().values())

    def verdict(self) -> HealthSummary:
        """Summarize the cluster's health in one line, reporting the most severe problem."""
        if self._replica.halt_reason is not None:
            return HealthSummary(
                VerdictState.DOWN, f"This node is out of service. {self._replica.halt_reason}"
            )
        if self._tracker.is_joining:
            return HealthSummary(VerdictState.DOWN, f"This {_NOT_JOINED}")
        if self._raft.leader is None:
            if self._no_majority():
                # The other members may still form a majority without this node.
                return HealthSummary(VerdictState.DOWN, "No majority is reachable from this node")
            return HealthSummary(VerdictState.DOWN, f"No leader for {self.leaderless_s} s")
        if self._leader_no_space_reason():
            return HealthSummary(VerdictState.DOWN, "Disks are full: nothing can be recorded")
        fault = self._worst()
        if fault is not None:
            return HealthSummary(VerdictState.DEGRADED, fault)
        if (count := len(self._tracker.members)) == 1:
            return HealthSummary(VerdictState.HEALTHY, "Healthy (single node)")
        return HealthSummary(VerdictState.HEALTHY, f"All {count} nodes in sync")

    @property
    def leaderless_reason(self) -> str:
        """The reason why this member has no leader, or an empty string if it has a leader."""
        if self._raft.leader is not None:
            return ""
        if self._tracker.is_joining:
            return f"this {_NOT_JOINED}"
        reason = self._no_majority() or "no leader is known"
        advice = self._rejoin_advice()
        return f"{reason}. {advice}" if advice else reason

    @property
    def leaderless_s(self) -> int:
        """The number of whole seconds without a leader."""
        return 0 if self._raft.leader is not None else max(1, int(self._leaderless_s))

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        """The cluster-wide alarms: silent members, outdated members and a missing leader."""
        if self._replica.halt_reason is not None:
            return ()  # this node has left the cluster, so a missing leader is expected
        if self._tracker.is_joining:
            alarm = AlarmCode.LEADERLESS.alarm(f"this {_NOT_JOINED}")
            return (alarm,) if self._leaderless_s >= ALARM_S else ()
        found = [
            AlarmCode.SILENT.alarm(
                f"no response from {member.name} for {int(peer.silent_s)} s. "
                + self._silence_advice(member)
            )
            for member, peer in self._tracker.others()
            if peer.silent_s >= ALARM_S and self._tracker.is_silent(member.public_key)
        ]
        found += [
            AlarmCode.OLDVERSION.alarm(
                f"{name} runs version {version}, but this node works only with {OLDEST_PEER} or "
                "later. Stop all nodes, upgrade each of them, and then start them"
            )
            for name, version in self._too_old().items()
        ]
        chain_format = self._replica.format_switch.applied_format
        found += [
            AlarmCode.FORMAT.alarm(
                f"{member.name} accepts only chain format {newest}, so it cannot follow the "
                f"chain, which has format {chain_format}. Upgrade that node, or raise its "
                "max_chain_format"
            )
            for member, newest in self._tracker.accepted_formats().items()
            if 0 < newest < chain_format
        ]
        if self._raft.leader is None and self._leaderless_s >= ALARM_S:
            voters = self._raft.log.roster.latest.voters
            is_pending = any(AlarmCode.PENDING in self._codes(voter) for voter in voters)
            advice = self._rejoin_advice() or (_START_ALL if is_pending else _START_MAJORITY)
            found.append(
                AlarmCode.LEADERLESS.alarm(
                    f"there has been no leader for {self.leaderless_s} s. {advice}"
                )
            )
        return tuple(found)

    @property
    def access_alarm(self) -> Alarm | None:
        """The alarm for members whose access file differs from the local access file."""
        others = self._tracker.others()
        names = [member.name for member, peer in others if peer.access_differs_s >= ALARM_S]
        if not names:
            return None
        return AlarmCode.ACCESS.alarm(
            f"the access file differs from the copy on {', '.join(names)}, so a revoked "
            "token may still work. Copy the current file to every node with "
            "`bitnexus token copy --copy-to TARGET`"
        )

    def _note_silence(self, member: Member, peer: PeerState) -> None:
        """Log when a member becomes silent or recovers."""
        key = member.public_key
        is_silent = self._tracker.is_silent(key)
        if key in self._lost and not is_silent:
            self._lost.remove(key)
            _log.info("member_heard_again", member=member.name)
        elif key not in self._lost and is_silent and peer.silent_s >= ALARM_S:
            self._lost.add(key)
            _log.error("member_silent", member=member.name, seconds=int(peer.silent_s))

    def _note_quorum(self) -> None:
        """Log the loss and the recovery of the quorum, once each."""
        if self._raft.leader is not None:
            if not self._has_quorum:
                _log.info("quorum_restored")
            self._has_quorum = True
        elif (
            self._has_quorum and self._replica.halt_reason is None and (why := self._no_majority())
        ):
            self._has_quorum = False
            _log.error("quorum_lost", reason=why)

    def _no_majority(self) -> str:
        """Return a message if too few voters are available for a quorum, else an empty string."""
        voters = self._raft.log.roster.latest.voters
        missing = [
            f"{member.name} is {state}"
            for member in self._tracker.members
            if member.public_key in voters and (state := self._absence(member.public_key))
        ]
        available = len(voters) - len(missing)
        if available >= majority_of(len(voters)):
            return ""
        return f"no majority: {available} of {len(voters)} voters available ({', '.join(missing)})"

    def _absence(self, member: MemberId) -> str:
        """Return why a voter counts towards no majority, or an empty string."""
        state = self._tracker.absence(member)
        return "unconfirmed" if not state and AlarmCode.PENDING in self._codes(member) else state

    def _codes(self, member: MemberId) -> set[AlarmCode]:
        """Return the codes of the alarms that a member has about itself."""
        is_own = member == self._raft.member
        report = self._own_report() if is_own else self._tracker.last_report(member)
        return set() if report is None else {alarm.code for alarm in report.alarms}

    def _worst(self) -> str | None:
        """Describe the members' most severe kind of problem. Return None if all are healthy."""
        failing, behind, alarms, unknown = [], [], [], []
        too_old = self._too_old()
        for member, health in zip(self._tracker.members, self.by_member().values(), strict=True):
            name, codes = member.name, self._codes(member.public_key)
            if health.state is MemberState.SILENT:
                failing.append(f"{name} silent for {max(1, health.silent_s or 0)} s")
            elif name in too_old:
                failing.append(f"{name} runs the unsupported version {too_old[name]}")
            elif conditions := [text for code, text in CONDITIONS.items() if code in codes]:
                failing.append(f"{name} {conditions[0]}")
            elif health.state is MemberState.BEHIND:
                behind.append(f"{name} is {_counted(health.behind_blocks, 'block')} behind")
            elif health.state is MemberState.UNKNOWN:
                unknown.append(f"{name} has not reported its state (starting, or an older version)")
            elif health.alarms:
                alarms.append(f"{name} has {_counted(len(health.alarms), 'alarm')}")
        return ", ".join(failing or behind or alarms or unknown) or None

    def _too_old(self) -> dict[str, str]:
        """Return the version of each member that is older than the previous release, by name."""
        return {
            member.name: report.version
            for member, peer in self._tracker.others()
            if (report := peer.report) is not None and report.is_too_old
        }

    def _silence_advice(self, member: Member) -> str:
        if member.public_key in self._refusals().by_peers:
            return refused_advice(member.name)
        if self._raft.leader is None:  # this node may have missed the member's removal
            return f"If {member.name} is still a member, start it or check the network"
        return "Start that node or check the network connection to it"

    def _rejoin_advice(self) -> str:
        """Return the advice for a leaderless node if keys are refused, else an empty string."""
        refusals = self._refusals()
        for member in self._tracker.members:
            if member.public_key in refusals.by_peers:
                return refused_advice(member.name)
        return UNKNOWN_KEY_ADVICE if refusals.has_unknown_key else ""

    def _own_health(self) -> MemberHealth:
        report = self._own_report()
        behind = max(0, self._tracker.committed_before - report.applied_index)
        state = MemberState.BEHIND if behind else MemberState.IN_STEP
        return _health(state, 0, report, behind)

    def _health_of(self, member: MemberId) -> MemberHealth:
        peer = self._tracker.peers.get(member) or PeerState()
        report, silent_s = peer.report, int(peer.silent_s)
        if self._tracker.is_silent(member):
            behind = 0 if report is None else max(0, self._tracker.committed - report.applied_index)
            return _health(MemberState.SILENT, silent_s, report, behind)
        if report is None:
            return MemberHealth(MemberState.UNKNOWN)
        state = MemberState.BEHIND if peer.behind_blocks else MemberState.IN_STEP
        return _health(state, silent_s, report, peer.behind_blocks)

    def _leader_no_space_reason(self) -> str:
        """Return the leader's last reported NOSPACE reason, or an empty string."""
        leader = self._raft.leader
        if leader is None or leader == self._raft.member:
            return self._replica.no_space_reason
        report = self._tracker.last_report(leader)
        return "" if report is None else report.shortage


def _health(
    state: MemberState, silent_s: int, report: Report | None, behind_blocks: int
) -> MemberHealth:
    if report is None:
        return MemberHealth(state, silent_s=silent_s)
    return MemberHealth(
        state,
        silent_s=silent_s,
        applied_index=report.applied_index,
        behind_blocks=behind_blocks,
        disk_free_bytes=report.disk_free_bytes,
        disk_total_bytes=report.disk_total_bytes,
        alarms=tuple(map(str, report.alarms)),
        version=report.version,
        max_chain_format=report.max_chain_format,
        read_replica=report.is_read_replica,
        unaudited_index=bool(report.index_donors),
        settings=report.settings,
    )


def _counted(number: int | None, thing: str) -> str:
    return f"{number} {thing}" if number == 1 else f"{number} {thing}s"
