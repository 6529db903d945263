"""Compares the voters' wall clocks, so that no single clock controls block timestamps.

Timestamps in the chain never decrease. One block from a leader whose clock is years ahead would
freeze all later timestamps, including those in signed receipts, until that time. A leader therefore
clamps its timestamps to the majority's time and reports clocks that deviate. Voters send their time
in vote replies, which every leader has from a majority, and in heartbeat replies. Candidates send
their time in vote requests, so that a former leader's clock is known. Safety and commits do not
depend on this, because followers never compare a block with their own clock.
"""

from collections.abc import Collection
from typing import Final

from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.quorum import majority_index, majority_of

TOLERANCE_US: Final = 1_000_000
"""Maximum skew between correct clocks, including the delay of messages and saves."""
_UNKNOWN: Final = -(1 << 63)
_PAIR: Final = 2


class Clocks:
    """The offset of each member's wall clock from the local monotonic clock."""

    def __init__(self) -> None:
        self._ahead_us: dict[MemberId, int] = {}

    def record(self, member: MemberId, wall_us: int, now_us: int) -> None:
        """Record that a member's wall clock showed `wall_us`. A value of 0 means unknown."""
        if wall_us:
            self._ahead_us[member] = wall_us - now_us

    def record_reply(self, member: MemberId, wall_us: int, *, sent_us: int, now_us: int) -> None:
        """Record a reading that was taken at some time between `sent_us` and `now_us`.

        The known offset changes only as far as the reading requires, so a reply that waited
        during a stall does not make its sender's clock appear to be behind.
        """
        if wall_us:
            known_us = self._ahead_us.get(member, _UNKNOWN)
            self._ahead_us[member] = min(max(known_us, wall_us - now_us), wall_us - sent_us)

    def stamp_us(self, voters: Collection[MemberId], *, wall_us: int, now_us: int) -> int:
        """Return the local time, clamped to within `TOLERANCE_US` of the majority's time.

        If no majority of clocks is known, the result is lower than any valid timestamp.
        """
        agreed_us = self._majority_us(voters) + now_us
        return min(max(wall_us, agreed_us - TOLERANCE_US), agreed_us + TOLERANCE_US)

    def wrong(self, voters: Collection[MemberId]) -> dict[MemberId, int]:
        """Return the offset of each clock that deviates too far from the majority's time.

        If only two clocks are known, either could be wrong, so each is reported with its offset
        from the other clock.
        """
        known = {one: self._ahead_us[one] for one in voters if one in self._ahead_us}
        if len(known) < majority_of(len(voters)):
            return {}
        agreed_us = self._majority_us(voters)
        if len(known) == _PAIR:
            off_us = {one: 2 * ahead_us - sum(known.values()) for one, ahead_us in known.items()}
        else:
            off_us = {one: ahead_us - agreed_us for one, ahead_us in known.items()}
        return {one: by_us for one, by_us in off_us.items() if abs(by_us) > TOLERANCE_US}

    def _majority_us(self, voters: Collection[MemberId]) -> int:
        return majority_index([self._ahead_us.get(voter, _UNKNOWN) for voter in voters])
