"""Keeps two unaudited copies of one index from both voting.

Each voter rejects a reused id by its own index, so a majority that shared a wrong index would pay
that id twice. Until its audit has checked an adopted index, a node reports the donors of that
index. It stays a learner while a donor, or another node with the same donor, is a member.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.raft import Raft
from bitnexus.node.peers.report import Report
from bitnexus.node.system.log import get_logger

POLL_S: Final = 0.1
REPORT_POLLS: Final = 30
"""The polls within which a connected member sends its first report."""

_log = get_logger("node")


class PromotionGuard:
    """Delays this node's automatic promotion, and checks the promotions that operators request."""

    def __init__(
        self,
        raft: Raft,
        *,
        own_donors: Callable[[], tuple[MemberId, ...]],
        last_report: Callable[[MemberId], Report | None],
        connected: Callable[[], Collection[MemberId]],
    ) -> None:
        """Create the guard before `raft` sends its first message."""
        self._raft = raft
        self._own_donors = own_donors
        self._last_report = last_report
        self._connected = connected
        self._is_read_replica = raft.config.is_read_replica
        if own_donors():
            raft.config = replace(raft.config, is_read_replica=True)

    async def run(self) -> None:
        """Allow the promotion once it is safe. A copy that joins later then waits for this node."""
        logged = ""
        while reason := self.delay_reason():
            if reason != logged:
                _log.info("promotion_delayed", reason=(logged := reason))
            await asyncio.sleep(POLL_S)
        self._raft.config = replace(self._raft.config, is_read_replica=self._is_read_replica)

    def delay_reason(self) -> str:
        """Return why this node must stay a learner, or an empty string."""
        own, membership = self._raft.member, self._raft.log.roster.latest
        if not self._own_donors() or own in membership.voters:
            return ""
        if own not in membership.keys:
            return "this node's chain does not list it as a member yet"
        if copies := self._copies(own):
            return f"this node's index is unverified, and has the same origin as that of {copies}"
        unknown = [one.name for one in membership.members if self._donors(one.public_key) is None]
        if unknown:  # even a minority, because a later removal could make it a majority
            return (
                f"this node's index is unverified, and it has no report from {', '.join(unknown)}"
            )
        return ""

    async def check(self, learner: Member) -> None:
        """Raise ChangeError if a learner shares an unaudited index with another member."""
        key = learner.public_key
        for _ in range(REPORT_POLLS):
            if self._donors(key) is not None or key not in self._connected():
                break
            await asyncio.sleep(POLL_S)
        # Other learners count too, because they may already have requested their promotion.
        if copies := self._copies(key):
            raise ChangeError(
                ChangeRefusal.NOT_CAUGHT_UP,
                f"{learner.name} and {copies} have copies of one index, which is unverified. "
                "Wait until `bitnexus status` shows no deferred verification",
            )

    def _copies(self, member: MemberId) -> str:
        """Return the names of the other members whose index has the same unaudited origin."""
        origins = {member, *(self._donors(member) or ())}
        return ", ".join(
            one.name
            for one in self._raft.log.roster.latest.members
            if (key := one.public_key) != member and origins & {key, *(self._donors(key) or ())}
        )

    def _donors(self, member: MemberId) -> tuple[MemberId, ...] | None:
        if member == self._raft.member:
            return self._own_donors()
        report = self._last_report(member)
        return None if report is None else report.index_donors
