"""Detects a dependency that makes no progress, and transfers leadership away from its node.

Each dependency exposes a progress marker. A marker that stays the same for `STALL_CHECKS` checks
in a row is a stall. The monitor counts checks and reads no clock, so a pause of the whole process
counts as one check. A slow dependency is not stalled as long as its marker changes.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.membership.changes import ChangeError
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId
from bitnexus.node.system.log import get_logger

_log = get_logger("node")

CHECK_INTERVAL_S: Final = 1.0
STALL_CHECKS: Final = 10
TRANSFER_PAUSE_CHECKS: Final = 10
"""The number of checks between leadership transfer attempts. Each attempt briefly blocks writes."""

_CODES: Final = {"disk": AlarmCode.DISKFAULT, "index": AlarmCode.STALLED, "log": AlarmCode.STALLED}
_DETAILS: Final = {
    "disk": "the disk has not responded for {seconds} s. "
    "Check the system log, and repair or replace the disk",
    "index": "the index process has made no progress for {seconds} s. "
    "Check the disk, or kill the index process so that the node restarts automatically",
    "log": "a write to the log has been blocked for {seconds} s, and log lines may be "
    "dropped. Check the program that reads the node's stderr",
}


@dataclass(slots=True)
class Dependency:
    """A component that the node waits for. Several dependencies may share a name."""

    name: str
    progress: Callable[[], object]
    """A callback whose result changes whenever progress is made, or is None if there is no work."""
    marker: object = None
    unchanged_checks: int = 0


class StallMonitor:
    """Tracks the stalls of one node."""

    def __init__(
        self,
        dependencies: Sequence[Dependency],
        *,
        successors: Callable[[Iterable[str]], Sequence[Member]],
        transfer: Callable[[MemberId], None],
    ) -> None:
        """`successors` returns the voters that could take over from a stalled leader.

        `transfer` starts a leadership transfer or raises ChangeError.
        """
        self._dependencies = dependencies
        self._successors = successors
        self._transfer = transfer
        self._pause_checks = 0
        self.stalls: dict[str, int] = {}
        """The duration of each stall in seconds, by the name of the dependency."""

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        """One alarm for each stall."""
        return tuple(
            _CODES[name].alarm(_DETAILS[name].format(seconds=seconds))
            for name, seconds in self.stalls.items()
        )

    async def run(self) -> None:
        """Check at regular intervals until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self.check()

    def check(self) -> None:
        """Update `stalls`, log changes, and transfer leadership if another voter is healthier."""
        before, self.stalls = self.stalls, {}
        for one in self._dependencies:
            marker = one.progress()
            is_unchanged = marker is not None and marker == one.marker
            one.unchanged_checks = one.unchanged_checks + 1 if is_unchanged else 0
            one.marker = marker
            if one.unchanged_checks >= STALL_CHECKS:
                self.stalls[one.name] = int(one.unchanged_checks * CHECK_INTERVAL_S)
        for name in sorted(self.stalls.keys() - before.keys()):
            _log.error("dependency_stalled", dependency=name, seconds=self.stalls[name])
        for name in sorted(before.keys() - self.stalls.keys()):
            _log.info("dependency_recovered", dependency=name, seconds=before[name])
        self._pause_checks = max(0, self._pause_checks - 1)
        if self.stalls and not self._pause_checks:
            self._transfer_leadership()

    def _transfer_leadership(self) -> None:
        for member in self._successors(self.stalls):
            try:
                self._transfer(member.public_key)
            except ChangeError:  # this node is not the leader, or the member is too far behind
                continue
            stalled = ",".join(self.stalls)
            _log.warning("leadership_transfer_started", to=member.name, stalled=stalled)
            self._pause_checks = TRANSFER_PAUSE_CHECKS
            return
