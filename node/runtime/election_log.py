"""Logs elections and changes of leader. The consensus core has no logger."""

from __future__ import annotations

from typing import TYPE_CHECKING

import structlog

from bitnexus.consensus.ready import Role

if TYPE_CHECKING:
    from bitnexus.consensus.messages import MemberId
    from bitnexus.consensus.raft import Raft

_log = structlog.get_logger("raft")


class ElectionLog:
    """Logs a node's term and leader whenever either changes."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._term = raft.term
        self._leader: MemberId | None = None
        self._quorum_losses = 0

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
