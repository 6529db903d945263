"""Checks that a majority of the voters confirmed each linearizable read after the read began.

A read without that confirmation is rarely stale, so its result alone would hide the bug. The leader
must start a new round of heartbeats and receive the replies of a majority (dissertation §6.4). This
module derives the confirmations from the messages, without the leader's own bookkeeping.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.consensus.leadership import NO_REPLY
from bitnexus.consensus.ready import Role

if TYPE_CHECKING:
    from bitnexus.cluster.simulation.members_watch import MembersWatch, Watched
    from bitnexus.consensus.messages import Heartbeat, HeartbeatReply, MemberId


class ReadsWatch:
    """Numbers the reads of all nodes, and tracks the last read that a majority has confirmed."""

    def __init__(self, members: MembersWatch) -> None:
        self._members = members
        self._begun = self._confirmed = 0
        self._rounds: dict[tuple[int, int], int] = {}
        """The last read that began before a heartbeat round, by term and round."""
        self._replies: dict[tuple[int, MemberId], int] = {}
        """The last read that a follower has confirmed to its leader, by term and follower."""

    def begin(self) -> int:
        """Return the number of a read that has just reached a node."""
        self._begun += 1
        return self._begun

    def sent(self, heartbeat: Heartbeat) -> None:
        if heartbeat.round != NO_REPLY:
            self._rounds.setdefault((heartbeat.term, heartbeat.round), self._begun)

    def received(self, source: MemberId, reply: HeartbeatReply) -> None:
        key, read = (reply.term, source), self._rounds.get((reply.term, reply.round), 0)
        self._replies[key] = max(read, self._replies.get(key, 0))

    def count_replies(self, machine: Watched) -> None:
        """Count a leader's confirmations among the voters that its log specifies now."""
        raft = machine.running.raft
        if raft.role is Role.LEADER and self._confirmed < self._begun:
            reads = sorted(
                self._begun if voter == machine.member else self._replies.get((raft.term, voter), 0)
                for voter in self._members.after(raft.log, raft.log.last_index).voters
            )
            self._confirmed = max(self._confirmed, reads[(len(reads) - 1) // 2])

    def check(self, machine: Watched, read: int) -> None:
        self.count_replies(machine)
        assert read <= self._confirmed, (
            f"a stale read at {machine.name} is possible: no majority confirmed it after it began"
        )
