"""Logs elections, rejected blocks and format switches. The consensus core has no logger."""

from bitnexus.consensus.append_entries import RejectedBlock
from bitnexus.consensus.messages import BlockRejection, MemberId
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import Role
from bitnexus.node.system.log import get_logger
from bitnexus.node.system.printable import printable

_log = get_logger("raft")


class ElectionLog:
    """Logs a node's term and leader whenever either changes."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._term = raft.term
        self._leader: MemberId | None = None
        self._quorum_losses = 0
        self._rejected: RejectedBlock | None = None
        self._rejections: dict[MemberId, BlockRejection] = {}
        self._chain_format = raft.log.roster.format_at(raft.log.commit_index)

    def update_blocks(self) -> None:
        """Log the rejections and the format switch since the last call."""
        raft = self._raft
        if (rejected := raft.rejections.unresolved) != self._rejected:
            self._rejected = rejected
            if rejected is not None:
                _log.error("block_rejected", index=rejected.block_index, reason=rejected.detail)
        if raft.rejections.received != self._rejections:
            for key, one in raft.rejections.received.items() - self._rejections.items():
                name, reason = self._name(key), printable(one.detail)
                _log.error("block_rejected_by_member", index=one.index, member=name, reason=reason)
            self._rejections = dict(raft.rejections.received)
        if (current := raft.log.roster.format_at(raft.log.commit_index)) != self._chain_format:
            self._chain_format = current
            _log.info("chain_format_switched", chain_format=current)

    def update(self) -> None:
        """Log what has changed since the last call."""
        raft = self._raft
        if raft.quorum_losses > self._quorum_losses:
            reason = "no response from a majority of the voters within the election timeout"
            _log.warning("leader_stepped_down", term=self._term, reason=reason)
        elif self._leader is not None and raft.leader is None:
            _log.warning("leader_lost", term=self._term, leader=self._name(self._leader))
        if raft.leader is not None:
            _log.info("leader_elected", term=raft.term, leader=self._name(raft.leader))
        elif raft.role is Role.CANDIDATE:
            _log.info("election_started", term=raft.term, last_index=raft.log.last_index)
        elif raft.term > self._term:
            vote = "none" if raft.vote is None else self._name(raft.vote)
            _log.info("term_changed", term=raft.term, voted_for=vote)
        self._term, self._leader, self._quorum_losses = raft.term, raft.leader, raft.quorum_losses

    def _name(self, key: MemberId) -> str:
        members = self._raft.log.roster.latest.members
        return next((member.name for member in members if member.public_key == key), key.hex())
