"""Detects that this voter is far slower than a majority, and transfers leadership away from it.

Each voter compares its own `Delays` with the reports of the other voters, so slowness that they
share has no effect. A member that is silent or reports no delays never counts as faster.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.membership.changes import ChangeError
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.quorum import majority_of
from bitnexus.consensus.raft import Raft
from bitnexus.node.member.heartbeat_repeater import MAX_STALL_US
from bitnexus.node.peers.report import Delays, Report
from bitnexus.node.runtime.monitors.delay_meter import STALL_BUDGET_US, STALLING_US, DelayMeter
from bitnexus.node.system.log import get_logger

_log = get_logger("node")

CHECK_INTERVAL_S: Final = 1.0
SLOW_S: Final = 8.0
"""How long a resource must be slow to raise its alarm, and normal to end that alarm. The averages
follow a fault by about 2 s, and clients need some seconds more to leave a former leader."""
COOLDOWN_S: Final = 600
"""The time after the replacement of a slow leader in which only a stuck leader is replaced."""
NEW_TERM_S: Final = 5
"""How long a new leader waits for the report of its predecessor's cooldown."""
RETRY_S: Final = 10.0
"""The pause after a transfer that did not complete. Each attempt briefly blocks writes."""

_DISK_ALARM: Final = (
    "the disk of {name} is far slower than the disks of the other voters, at {disk_ms} "
    "ms per write. Check the volume's I/O limits and the system log"
)
_PROCESSOR_ALARM: Final = (
    "the event loop of {name} runs {loop_ms} ms late, far later than on the other voters. "
    "Check the CPU quota, other processes on the host, swapping and slow disk reads"
)


def _has_slower_disk(own: Delays, other: Delays) -> bool:
    throttled_us = min(3 * own.loop_us, 100_000)  # a CPU quota also interrupts saves
    return own.disk_us - throttled_us > 1.5 * other.disk_us + 30_000


def _has_slower_processor(own: Delays, other: Delays) -> bool:
    return own.loop_us > 3 * other.loop_us + 10_000


@dataclass(slots=True)
class _Resource:
    name: str
    is_slower: Callable[[Delays, Delays], bool]
    code: AlarmCode
    template: str
    slow_s: float = 0.0
    """Rises to `SLOW_S` while the resource is slow, and otherwise falls to 0."""
    alarm: Alarm | None = None


class SlownessMonitor:
    """Raises the alarms SLOWDISK and SLOWCPU of one node, and decides when it stops leading."""

    def __init__(
        self,
        name: str,
        raft: Raft,
        *,
        reports: Callable[[], Mapping[Member, Report]],
        transfer: Callable[[MemberId], None],
    ) -> None:
        """`reports` returns the reports of the other responsive voters, the nearest voter first.

        `transfer` starts a leadership transfer or raises ChangeError.
        """
        self.delays: Delays | None = None
        self._name = name
        self._raft = raft
        self._reports = reports
        self._transfer = transfer
        self._resources = (
            _Resource("disk", _has_slower_disk, AlarmCode.SLOWDISK, _DISK_ALARM),
            _Resource("processor", _has_slower_processor, AlarmCode.SLOWCPU, _PROCESSOR_ALARM),
        )
        self._now_s = 0.0
        self._term = raft.term
        self._attempts = self._attempt_term = 0
        self._retry_s = self._own_cooldown_end_s = self._cooldown_end_s = 0.0
        self._limit: tuple[int, int] | None = None
        """This leader's term and the rest of its stall budget, while that budget applies."""
        self._overrun_term, self._overrun_end_s = 0, 0.0
        """If this term ends before this time, a stall beyond the budget has caused the election."""

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        """One alarm for each slow resource."""
        return tuple(one.alarm for one in self._resources if one.alarm is not None)

    @property
    def cooldown_s(self) -> int:
        """The rest of the cooldown after this member was replaced as a slow leader, or 0."""
        return max(0, math.ceil(self._own_cooldown_end_s - self._now_s))

    def limit_stall(self, meter: DelayMeter) -> int:
        """Return for how many microseconds heartbeats are repeated in the next stall.

        Call this after each sample. The budget applies only if a majority does not stall, because
        an election cannot help otherwise. It refills faster during a cooldown, because the stalls
        may have followed the leadership.
        """
        if self._limit is not None and meter.last_stall_us > self._limit[1]:
            self._overrun_term, self._overrun_end_s = self._limit[0], self._now_s + RETRY_S
        self._limit = None
        spent_us = meter.stuck_us if self._now_s < self._cooldown_end_s else meter.stalled_us
        if (left_us := STALL_BUDGET_US - spent_us) >= MAX_STALL_US:
            return MAX_STALL_US
        others = (report.delays or Delays() for report in self._reports().values())
        if not self._is_majority(sum(one.stalled_us < STALLING_US for one in others)):
            return MAX_STALL_US
        if self._raft.leadership is not None:
            self._limit = self._raft.term, left_us
        return left_us

    async def run(self, measure: Callable[[], Delays]) -> None:
        """Check at regular intervals until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self.check(asyncio.get_running_loop().time(), measure())

    def check(self, now_s: float, own: Delays) -> None:
        """Update the alarms, and transfer leadership if this leader is slow."""
        if self._now_s < self._retry_s and self._raft.term > self._attempt_term:
            self._own_cooldown_end_s, self._retry_s, self._attempts = now_s + COOLDOWN_S, 0.0, 0
        if self._now_s < self._overrun_end_s and self._raft.term > self._overrun_term:
            self._own_cooldown_end_s, self._overrun_end_s = now_s + COOLDOWN_S, 0.0
        # One long pause of the process is not lasting slowness.
        passed_s = min(now_s - self._now_s, 2 * CHECK_INTERVAL_S)
        self._now_s, self.delays = now_s, own
        reports = self._reports()
        cooldown_s = max([self.cooldown_s, *(one.cooldown_s for one in reports.values())])
        if self._term != self._raft.term:
            self._term, cooldown_s = self._raft.term, max(cooldown_s, NEW_TERM_S)
        self._cooldown_end_s = max(self._cooldown_end_s, now_s + min(cooldown_s, COOLDOWN_S))
        for resource in self._resources:
            faster = [
                member
                for member, report in reports.items()
                if report.delays is not None and resource.is_slower(own, report.delays)
            ]
            if self._raft.member in self._raft.voters and self._is_majority(len(faster)):
                self._note_slow(resource, own, passed_s)
                if resource.alarm and now_s >= max(self._retry_s, self._cooldown_end_s):
                    self._hand_over(resource, [one for one in faster if reports[one].is_healthy])
            else:
                self._note_normal(resource, passed_s)

    def _is_majority(self, count: int) -> bool:
        return count >= majority_of(len(self._raft.voters))

    def _note_slow(self, resource: _Resource, own: Delays, passed_s: float) -> None:
        resource.slow_s = min(resource.slow_s + passed_s, SLOW_S)
        if resource.slow_s < SLOW_S:
            return
        detail = resource.template.format(
            name=self._name, disk_ms=own.disk_us // 1_000, loop_ms=own.loop_us // 1_000
        )
        alarm = resource.code.alarm(detail)
        if resource.alarm is None:
            _log.warning("resource_slow", resource=resource.name, detail=alarm.text)
        resource.alarm = alarm

    def _note_normal(self, resource: _Resource, passed_s: float) -> None:
        resource.slow_s = max(resource.slow_s - passed_s, 0.0)
        if resource.alarm is not None and not resource.slow_s:
            resource.alarm = None
            _log.info("resource_recovered", resource=resource.name)

    def _hand_over(self, resource: _Resource, successors: list[Member]) -> None:
        """Transfer leadership to the nearest successor, or to the next after a failed attempt."""
        if self._raft.leadership is None or not successors:
            return
        successor = successors[self._attempts % len(successors)]
        self._attempts, self._attempt_term = self._attempts + 1, self._raft.term
        try:
            self._transfer(successor.public_key)
        except ChangeError:  # the successor is too far behind, or a transfer is in progress
            return
        _log.warning("leadership_transfer_started", to=successor.name, slow=resource.name)
        self._retry_s = self._now_s + RETRY_S
