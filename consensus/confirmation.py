"""Decides when a member that may have forgotten votes and blocks can take part again.

Such a member is *unconfirmed*. It sends no vote, acknowledgement, heartbeat reply or read request,
so no majority includes it. It asks the voters for their terms and logs instead, because everything
that it has promised is recorded there too. It *joins* in one of two ways:

- A leader and a majority of confirmed voters have replied, and the member has fetched their log.
- All voters have replied. The member then votes as if it had the best of their logs.

The member is confirmed once that log is on its own disk. The method follows the recovery protocol
in §4.3 of Liskov and Cowling, "Viewstamped Replication Revisited" (2012). docs/concepts/raft.md has
the safety argument.
"""

from typing import NamedTuple

from bitnexus.consensus.log import Log
from bitnexus.consensus.messages import MemberId, StateReply
from bitnexus.consensus.quorum import majority_of


class Position(NamedTuple):
    """The end of a log. A greater position is more up to date (paper §5.4.1)."""

    last_term: int
    last_index: int


class Confirmation:
    """The replies that an unconfirmed member has received since its start."""

    def __init__(self, member: MemberId, log: Log, *, nonce: int) -> None:
        """`nonce` must be different each time the member starts."""
        self.nonce = nonce
        self.due_us = 0
        """When the member asks the voters again."""
        self.floor: Position | None = None
        """The log that the member must reach, or None until the member has joined."""
        self._member = member
        self._log = log
        self._replies: dict[MemberId, StateReply] = {}

    def record(self, source: MemberId, reply: StateReply) -> None:
        """Keep a member's first reply of each term, because a busy leader's log keeps growing."""
        known = self._replies.get(source)
        if reply.nonce == self.nonce and (known is None or _age(known) < _age(reply)):
            self._replies[source] = reply

    def record_old_release(self, source: MemberId, *, term: int, commit_index: int) -> None:
        """Count a member of 0.13.0, which sends no reply, as a follower of the leader of `term`."""
        self.record(source, StateReply(term, self.nonce, term, commit_index, is_confirmed=True))

    @property
    def own(self) -> Position:
        """The end of this member's log."""
        return Position(self._log.last_term, self._log.last_index)

    @property
    def best(self) -> Position:
        """The end of the most up-to-date log among this member's log and the replies."""
        replies = (reply for reply in self._replies.values() if reply.voters)
        return max([self.own, *map(_position, replies)])

    @property
    def highest_term(self) -> int:
        """The highest term among the replies, or -1 if there is no reply."""
        return max((reply.term for reply in self._replies.values()), default=-1)

    @property
    def voters(self) -> frozenset[MemberId]:
        """The voters according to the best log, because this member may have missed a change."""
        for reply in self._replies.values():
            if reply.voters and _position(reply) == self.best > self.own:
                return frozenset(reply.voters)
        return self._log.roster.latest.voters

    @property
    def absent(self) -> frozenset[MemberId]:
        """The other voters that have not reported their whole log."""
        present = {source for source, reply in self._replies.items() if reply.voters}
        return self.voters - present - {self._member}

    def has_leaders_log(self, leader: MemberId, term: int) -> bool:
        """Return True if a majority without this member supports `leader`, and has no other block.

        The leader's own reply is needed, because it may still count a forgotten acknowledgement.
        """
        voters = self._log.roster.latest.voters
        replies = {
            source: reply
            for source, reply in self._replies.items()
            if reply.is_confirmed and reply.term <= term
        }
        return (
            leader in replies
            and replies[leader].term == term
            and len(voters & replies.keys()) >= majority_of(len(voters))
            and self.own >= max(map(_position, replies.values()))
        )


def _position(reply: StateReply) -> Position:
    return Position(reply.last_term, reply.last_index)


def _age(reply: StateReply) -> tuple[int, bool]:
    return reply.term, reply.is_confirmed
