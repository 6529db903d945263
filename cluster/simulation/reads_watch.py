"""Checks that a majority of the voters confirmed each linearizable read after the read began.

A read without that confirmation is rarely stale, so its result alone would hide the bug. This
module derives the confirmations from the messages, without the members' own bookkeeping. Reads are
numbered as they begin, and a message *covers* the reads that began before it was first sent.

- A heartbeat reply confirms the reads that its heartbeat covers (dissertation §6.4).
- A follower's request confirms the reads that it covers, but only for the reply to that request,
  and only in the request's term.
- A leader serves a read, or replies to a request, once a majority of the voters has confirmed it.
- A follower serves a read once it has the reply to a request that covers the read.

A round for reads may omit voters. It must ask a majority, and prefer the voters that have echoed
the newest round. If it stays unconfirmed for a few round trips, a round to all voters must follow.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from bitnexus.cluster.simulation.events import EventQueue
from bitnexus.cluster.simulation.members_watch import MembersWatch, Watched
from bitnexus.consensus.leadership import NO_REPLY
from bitnexus.consensus.messages import (
    AnyMessage,
    Heartbeat,
    HeartbeatReply,
    MemberId,
    ReadReply,
    ReadRequest,
)
from bitnexus.consensus.ready import Role

ROUND_TRIPS: Final = 4
TIMER_US: Final = 10_000
"""The other voters must be asked within that many round trips, plus this delay of a timer."""


class _Round(NamedTuple):
    last_read: int
    sent_us: int
    asked: set[MemberId]


class _Echo(NamedTuple):
    """A follower's reply to its newest round."""

    round: int = 0
    last_read: int = 0
    delay_us: int = 0


class _Request(NamedTuple):
    term: int
    last_read: int


@dataclass(slots=True)
class _Term:
    """The heartbeats of one leader and their replies."""

    rounds: dict[int, _Round] = field(default_factory=dict)
    echoes: defaultdict[MemberId, _Echo] = field(default_factory=lambda: defaultdict(_Echo))
    unchecked: list[int] = field(default_factory=list)
    """The rounds of the current event-loop iteration."""
    deadlines_us: dict[int, int] = field(default_factory=dict)
    """When all voters must have been asked, for each unconfirmed round that omitted a voter."""


class ReadsWatch:
    """Numbers the reads of all nodes, and tracks the last read that each node may serve."""

    def __init__(self, members: MembersWatch, queue: EventQueue) -> None:
        self._members = members
        self._queue = queue
        self._begun = 0
        self._terms: defaultdict[int, _Term] = defaultdict(_Term)
        self._requests: dict[tuple[MemberId, int], _Request] = {}
        """The requests by follower and token."""
        self._confirmed: defaultdict[MemberId, int] = defaultdict(int)

    def begin(self) -> int:
        """Return the number of a read that has just reached a node."""
        self._begun += 1
        return self._begun

    def sent(
        self, machine: Watched, target: MemberId, message: Heartbeat | ReadRequest | ReadReply
    ) -> None:
        """Record a heartbeat or a request, or check a leader's reply."""
        if isinstance(message, ReadRequest):
            self._requests[machine.member, message.token] = _Request(message.term, self._begun)
        elif isinstance(message, ReadReply):
            self._check_reply(machine, target, message)
        elif message.round != NO_REPLY:
            term = self._terms[message.term]
            if message.round not in term.rounds:
                term.rounds[message.round] = _Round(self._begun, self._queue.now_us, set())
                term.unchecked.append(message.round)
            term.rounds[message.round].asked.add(target)

    def received(self, machine: Watched, source: MemberId, message: AnyMessage) -> None:
        """Record the confirmation that a reply carries."""
        if isinstance(message, ReadReply):
            self._confirm(machine, self._requests[machine.member, message.token].last_read)
        elif isinstance(message, HeartbeatReply):
            term = self._terms[message.term]
            echoed = term.rounds.get(message.round)
            if echoed is not None and message.round > term.echoes[source].round:
                delay_us = self._queue.now_us - echoed.sent_us
                term.echoes[source] = _Echo(message.round, echoed.last_read, delay_us)

    def look(self, machine: Watched) -> None:
        """Check a leader's rounds after an event-loop iteration."""
        raft = machine.running.raft
        if raft.role is not Role.LEADER:
            return
        if machine.running.pending_reads:
            self._confirm(machine, self._confirmed_by_majority(machine, {}))
        term = self._terms[raft.term]
        if term.deadlines_us:
            self._check_deadlines(machine, term)
        while term.unchecked:
            self._check_asked(machine, term, term.unchecked.pop(0))

    def check(self, machine: Watched, read: int) -> None:
        """Check that a node may serve a read."""
        if machine.running.raft.role is Role.LEADER:
            self._confirm(machine, self._confirmed_by_majority(machine, {}))
        assert read <= self._confirmed[machine.member], (
            f"a stale read at {machine.name} is possible: no majority confirmed it after it began"
        )

    def _check_reply(self, leader: Watched, follower: MemberId, reply: ReadReply) -> None:
        request = self._requests[follower, reply.token]
        assert request.term == reply.term, (
            f"{leader.name} replied in term {reply.term} to a read request of term {request.term}"
        )
        if request.last_read <= self._confirmed_by_majority(leader, {}):
            return
        confirmed = self._confirmed_by_majority(leader, {follower: request.last_read})
        assert request.last_read <= confirmed, (
            f"a stale read is possible: {leader.name} replied to a request, "
            "but no majority confirmed it after it was sent"
        )

    def _confirm(self, machine: Watched, read: int) -> None:
        self._confirmed[machine.member] = max(self._confirmed[machine.member], read)

    def _confirmed_by_majority(self, leader: Watched, requests: dict[MemberId, int]) -> int:
        """Return the last read that the leader, the echoes and `requests` confirm together."""
        echoes = self._terms[leader.running.raft.term].echoes
        known = {**requests, leader.member: self._begun}
        reads = sorted(known.get(voter, echoes[voter].last_read) for voter in self._voters(leader))
        return reads[(len(reads) - 1) // 2]

    def _voters(self, leader: Watched) -> frozenset[MemberId]:
        log = leader.running.raft.log
        return self._members.after(log, log.last_index).voters

    def _check_deadlines(self, leader: Watched, term: _Term) -> None:
        voters = self._voters(leader)
        for number, deadline_us in list(term.deadlines_us.items()):
            sent_us = term.rounds[number].sent_us
            waited_us = self._queue.now_us - sent_us
            assert self._queue.now_us <= deadline_us or leader.paused_until_us > sent_us, (
                f"a silent follower delays reads: {leader.name} has not asked the other voters "
                f"within {waited_us / 1_000:.1f} ms"
            )
            agreed = [v for v in voters if v == leader.member or term.echoes[v].round >= number]
            if 2 * len(agreed) > len(voters):
                del term.deadlines_us[number]

    def _check_asked(self, leader: Watched, term: _Term, number: int) -> None:
        _, sent_us, asked = term.rounds[number]
        voters = self._voters(leader)
        omitted = voters - asked - {leader.member}
        if not omitted:
            term.deadlines_us.clear()
            return
        assert 2 * len(omitted) < len(voters), f"{leader.name} asks no majority to confirm reads"
        newest_omitted = max(term.echoes[voter].round for voter in omitted)
        assert all(term.echoes[member].round >= newest_omitted for member in asked), (
            f"a silent follower delays reads again: {leader.name} omits a voter that has echoed "
            "a newer round"
        )
        delay_us = max(term.echoes[member].delay_us for member in asked)
        term.deadlines_us[number] = sent_us + ROUND_TRIPS * delay_us + TIMER_US
