"""Reports members whose wall clocks are wrong, through an alarm, a metric and the log.

Only the leader compares all clocks, so only its alarm names the members. Every node also compares
its own clock with its last block, which detects when all clocks are behind the chain. A wrong clock
does not stop the node.
"""

from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.raft import Raft
from bitnexus.node.system.log import get_logger

_log = get_logger("node")
_MICROS_PER_SECOND: Final = 1_000_000
CHAIN_AHEAD_S: Final = 5
"""The alarm threshold. It exceeds normal clock skew plus the replication delay of a block."""


def clock_alarm(raft: Raft) -> Alarm | None:
    """Return the CLOCK alarm, which lists each wrong clock and its offset, or None."""
    wrong = raft.wrong_clocks
    off = [
        f"{member.name} is {abs(wrong[member.public_key]) / _MICROS_PER_SECOND:.0f} s "
        f"{'ahead' if wrong[member.public_key] > 0 else 'behind'}"
        for member in raft.log.roster.latest.members
        if member.public_key in wrong
    ]
    detail = f"wrong system clock: {', '.join(off)}. Check NTP"
    return AlarmCode.CLOCK.alarm(detail) if off else None


def chain_ahead_s(raft: Raft, now_s: float) -> int:
    """Return how many seconds the last block's timestamp is ahead of this node's clock, or 0."""
    return max(0, int(raft.log.last_tip.timestamp_us / _MICROS_PER_SECOND - now_s))


def chain_alarm(raft: Raft, now_s: float) -> Alarm | None:
    """Return the CLOCKBEHIND alarm if the last block's timestamp is in the future, or None."""
    ahead_s = chain_ahead_s(raft, now_s)
    if ahead_s < CHAIN_AHEAD_S:
        return None
    return AlarmCode.CLOCKBEHIND.alarm(
        f"the last block's timestamp is {ahead_s} s ahead of this node's clock. "
        "Check NTP. If all clocks are correct now, they were ahead when that block was sealed, "
        "and new blocks reuse its timestamp until real time catches up"
    )


class ClockLog:
    """Logs an error once when a member's clock becomes wrong."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._logged: frozenset[bytes] = frozenset()

    def check(self) -> None:
        """Log the clocks that have become wrong since the last call."""
        wrong = frozenset(self._raft.wrong_clocks)
        if wrong - self._logged:
            alarm = clock_alarm(self._raft)
            _log.error("clock_wrong", reason=alarm and alarm.text)
        self._logged = wrong
