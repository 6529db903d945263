"""Tracks blocks that violate the ledger's rules, so that a faulty leader loses its place.

A follower that rejects a block stops following the leader for the rest of the term. If a majority
does so, the leader loses its quorum, whether or not it cooperates. The invalid block makes its log
the longest, so the followers also withhold their votes from it until that index is committed. If
only a minority rejects a block, the cluster continues without that minority.
"""

from bitnexus.consensus.append_entries import RejectedBlock
from bitnexus.consensus.log import Log
from bitnexus.consensus.messages import MAX_DETAIL_LENGTH, BlockRejection, MemberId


class Rejections:
    """The blocks that this member rejected, and the rejections of its own blocks."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self.sent: dict[MemberId, BlockRejection] = {}
        """This member's latest rejection of each leader's block."""
        self._latest: RejectedBlock | None = None
        self.received: dict[MemberId, BlockRejection] = {}
        """Each member's latest rejection of a block that this member sent as leader."""

    @property
    def unresolved(self) -> RejectedBlock | None:
        """The block that this member last rejected, until another block is committed there."""
        latest = self._latest
        return latest if latest and latest.block_index > self._log.commit_index else None

    def note(self, rejected: RejectedBlock) -> None:
        """Record that this member rejected a block."""
        self._latest = rejected

    def distrust(self, leader: MemberId, term: int, rejected: RejectedBlock) -> BlockRejection:
        """Record that this member rejected a leader's block, and return the message to send."""
        self.note(rejected)
        detail = rejected.detail[:MAX_DETAIL_LENGTH]
        self.sent[leader] = BlockRejection(term, rejected.block_index, detail)
        return self.sent[leader]

    def sent_to(self, leader: MemberId, term: int) -> BlockRejection | None:
        """Return the rejection that was sent to the leader of `term`, if there is one."""
        sent = self.sent.get(leader)
        return sent if sent is not None and sent.term == term else None

    def bars(self, candidate: MemberId, last_index: int, last_term: int) -> bool:
        """Return True if the candidate's log may still contain a block that was rejected."""
        sent = self.sent.get(candidate)
        if sent is None or sent.index <= self._log.commit_index:
            return False
        return last_index >= sent.index and last_term <= sent.term
