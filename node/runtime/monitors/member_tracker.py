"""Tracks which members are silent or lag, from the reports that they send every second.

A member must also acknowledge reports by echoing their timestamps. A clone with the member's key
sends reports but receives none, so the clone cannot hide that the member is down.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from bitnexus.consensus.alarms import HALTING_CODES
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.report import Report
from bitnexus.node.runtime.reporting.histogram import Histogram
from bitnexus.node.system.log import get_logger

_log = get_logger("members")

SILENT_S: Final = 3.0
"""The time without a report after which a connected member counts as silent."""
GONE_S: Final = 1.5
"""The time without a report after which a disconnected member counts as silent."""
UNACKNOWLEDGED_S: Final = 5.0
"""The time without an echo after which a connected member counts as silent despite its reports."""
STALL_MEMORY_S: Final = 30.0
"""How long a reported stall counts against a member when a new leader is chosen."""


@dataclass(slots=True)
class PeerState:
    """The tracked state of one other member on its current connection."""

    silent_s: float = 0.0
    unacknowledged_s: float = 0.0
    """The time since the member last echoed a report of this node."""
    report: Report | None = None
    behind_blocks: int = 0
    stalled_s: dict[str, float] = field(default_factory=dict)
    """The time at which the member last reported each kind of stall."""
    clock_offset_us: int | None = None
    """The member's `sent_us` minus the local arrival time. None after the report is echoed."""
    access_differs_s: float = 0.0
    """How long the member's access file has differed from the local file."""
    least_round_trip_s: float = math.inf
    """The minimum on this connection, because all other round trips include queueing."""
    troubled_s: float = -math.inf
    """The time at which the member last lagged or reported a problem."""


class MemberTracker:
    """The last report, the silence and the lag of each other member."""

    def __init__(
        self,
        replica: Replica,
        connected: Callable[[], Collection[MemberId]],
        clock_us: Callable[[], int],
    ) -> None:
        self._replica = replica
        self._raft = replica.raft
        self._connected = connected
        self._clock_us = clock_us
        self._round_trips: dict[MemberId, Histogram] = {}
        self.checked_s = 0.0
        self.peers: dict[MemberId, PeerState] = {}
        self.committed = self.committed_before = 0
        """The highest commit index that any member has reported: its current and previous value."""

    def check(self, now_s: float, passed_s: float) -> None:
        """Follow the current membership, and advance the silence timers by `passed_s`."""
        self.checked_s = now_s
        others = [key for member in self.members if (key := member.public_key) != self._raft.member]
        self.peers = {key: self.peers.get(key) or PeerState() for key in others}
        if not self.is_joining:  # members send nothing to a node that has not been added
            for peer in self.peers.values():
                peer.silent_s += passed_s
                peer.unacknowledged_s += passed_s
        self.committed_before = self.committed
        self.committed = max(self.committed, self._raft.log.commit_index)

    def compare_access(self, own_digest: bytes, passed_s: float) -> None:
        """Track how long each member has reported a different access file."""
        for key, peer in self.peers.items():
            digest = b"" if peer.report is None else peer.report.access_digest
            is_known = own_digest and digest and not self.is_silent(key)
            differs = is_known and digest != own_digest
            peer.access_differs_s = peer.access_differs_s + passed_s if differs else 0.0

    def stamp(self, report: Report) -> Iterator[tuple[MemberId, Report]]:
        """Yield this node's report for each other member, with the time and that member's echo."""
        for key, peer in self.peers.items():
            now_us = self._clock_us()
            echo_us = 0 if peer.clock_offset_us is None else now_us + peer.clock_offset_us
            peer.clock_offset_us = None
            yield key, replace(report, sent_us=now_us, echo_us=echo_us)

    def record(self, source: MemberId, report: Report) -> None:
        """Update a member's state from its report. Ignore a sender that is not a member."""
        peer = self.peers.get(source)
        if peer is None:
            return
        if peer.report is None and report.is_too_old:
            names = {member.public_key: member.name for member in self.members}
            name = names.get(source, source.hex())
            _log.error("member_too_old", member=name, version=report.version)
        peer.report = report
        if report.echo_us:
            peer.silent_s = peer.unacknowledged_s = 0.0
        elif peer.unacknowledged_s < UNACKNOWLEDGED_S and source in self._connected():
            peer.silent_s = 0.0
        else:
            peer.silent_s = peer.unacknowledged_s
        # Only blocks that were committed at least a second ago count as lag.
        peer.behind_blocks = max(0, self.committed_before - report.applied_index)
        self.committed = max(self.committed, report.commit_index)
        peer.stalled_s |= dict.fromkeys(report.stalls, self.checked_s)
        if peer.behind_blocks or not report.is_healthy:
            peer.troubled_s = self.checked_s
        now_us = self._clock_us()
        peer.clock_offset_us = report.sent_us - now_us if report.sent_us else None
        if 0 < report.echo_us <= now_us:
            round_trip_s = (now_us - report.echo_us) / 1_000_000
            self._round_trips.setdefault(source, Histogram()).observe(round_trip_s)
            peer.least_round_trip_s = min(peer.least_round_trip_s, round_trip_s)

    def connected_again(self, member: MemberId) -> None:
        """Reset the state of a member that has reconnected, because it may have restarted."""
        if member in self.peers:
            self.peers[member] = PeerState()

    @property
    def members(self) -> tuple[Member, ...]:
        """The members of the latest membership."""
        return self._raft.log.roster.latest.members

    @property
    def is_joining(self) -> bool:
        """True if this node has no leader, and its chain has never listed it as a member."""
        own, roster = self._raft.member, self._raft.log.roster
        if self._raft.leader is not None or own in roster.latest.keys:
            return False
        return own not in roster.former(roster.latest_index)

    @property
    def is_behind(self) -> bool:
        """True if this member has yet to apply blocks that were committed over a second ago."""
        return self._replica.applied_index < self.committed_before

    @property
    def round_trips(self) -> dict[str, Histogram]:
        """The round-trip times of reports, by the name of the peer."""
        return {
            member.name: self._round_trips[member.public_key]
            for member in self.members
            if member.public_key in self._round_trips
        }

    def others(self) -> list[tuple[Member, PeerState]]:
        """Return each tracked member with its state, in the order of the membership."""
        return [
            (member, peer) for member in self.members if (peer := self.peers.get(member.public_key))
        ]

    def last_report(self, member: MemberId) -> Report | None:
        """Return another member's newest report, if it has sent one since it connected."""
        return self.peers[member].report if member in self.peers else None

    def is_silent(self, member: MemberId) -> bool:
        """Return True if the member is silent, unless it is connected and has not reported yet."""
        if (peer := self.peers.get(member)) is None:
            return False
        if member not in self._connected():
            return peer.silent_s >= GONE_S
        return peer.report is not None and peer.silent_s >= SILENT_S

    def absence(self, member: MemberId) -> str:
        """Return why another member cannot vote, or an empty string."""
        if self.is_silent(member):
            return "unreachable"
        report = self.last_report(member)
        codes = set() if report is None else {alarm.code for alarm in report.alarms}
        return next((code for code in HALTING_CODES if code in codes), "")

    def members_before(self, index: int) -> dict[str, bool]:
        """Map each member that has not reported a block as applied to whether it is reachable."""
        connected = self._connected()
        return {
            member.name: key in connected and not self.absence(key)
            for member in self.members
            if (key := member.public_key) != self._raft.member
            and ((report := self.last_report(key)) is None or report.applied_index < index)
        }

    def successors(self, stalls: Iterable[str]) -> list[Member]:
        """Return the members that could take over from a leader that has the given `stalls`.

        A member qualifies if its recent stalls are a proper subset of `stalls`. Leadership
        therefore does not circulate among members that share a stall. A member with a full disk
        does not qualify, because it would transfer leadership back.
        """
        since_s = self.checked_s - STALL_MEMORY_S
        return [
            member
            for member, peer in self.others()
            if not (peer.report is not None and peer.report.shortage)
            and {name for name, at_s in peer.stalled_s.items() if at_s >= since_s} < set(stalls)
        ]

    def voter_reports(self) -> dict[Member, Report]:
        """Return the last report of each other voter that can vote now, the nearest voter first."""
        voters = self._raft.log.roster.latest.voters
        return {
            member: peer.report
            for member, peer in sorted(self.others(), key=lambda pair: pair[1].least_round_trip_s)
            if member.public_key in voters
            and peer.report is not None
            and not self.absence(member.public_key)
        }

    def accepted_formats(self) -> dict[Member, int]:
        """Return the newest chain format that each other member reports, or 0 if it is silent."""
        return {
            member: 0
            if peer.report is None or self.is_silent(member.public_key)
            else peer.report.max_chain_format
            for member, peer in self.others()
        }
