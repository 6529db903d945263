"""Raft for one member: messages, time and proposals in, `Ready` out; nothing else happens here.

Theory of operation. A member is in one `Role`; `step` takes a peer's message, first settles terms
(`_accept_term`), then hands it to one small handler. Roles change only through `_become_*`. The
caller works in rounds: feed `tick`, `step`, `propose`, `read`; then take `ready()`: send its
messages, start its save, apply what is committed; when the save is durable, call `saved`, and take
`ready()` again. At most one save is under way; what comes meanwhile joins the next one.

    FOLLOWER ──timeout──▶ PRE_CANDIDATE ──majority──▶ CANDIDATE ──majority──▶ LEADER
        ▲                      │                          │                     │
        └──────────────── higher term, or a leader of this term ◀───────────────┘ lost its quorum

What only a leader knows is in `consensus.leadership`, and a follower checks blocks in
`consensus.append_entries`. Sources: Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm" (2014), cited as *paper*; Ongaro, "Consensus: Bridging Theory and Practice"
(2014), cited as *dissertation*.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, assert_never

from bitnexus.consensus.append_entries import AppendHandler, ContradictionError
from bitnexus.consensus.block import TRANSACTION_ID_BYTES
from bitnexus.consensus.clocks import Clocks
from bitnexus.consensus.election_timer import ElectionTimer
from bitnexus.consensus.elections import LEARNER_TIMEOUT_FACTOR, disturbs, later_term
from bitnexus.consensus.leadership import NO_REPLY, Leadership, Reader
from bitnexus.consensus.log import Log, extend
from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal, change_transaction
from bitnexus.consensus.messages import (
    Append,
    AppendRejection,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    PreVoteReply,
    PreVoteRequest,
    ReadReply,
    ReadRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from bitnexus.consensus.quorum import Poll
from bitnexus.consensus.reads import AskedReads
from bitnexus.consensus.ready import ConfirmedRead, Outgoing, Ready, Role
from bitnexus.consensus.send_after_save import SendAfterSave

if TYPE_CHECKING:
    from collections.abc import Sequence
    from random import Random

    from bitnexus.consensus.block import Block, Sealer
    from bitnexus.consensus.leadership import FollowerMessage, RaftConfig
    from bitnexus.consensus.log import ChainView
    from bitnexus.consensus.membership.changes import Change
    from bitnexus.consensus.messages import MemberId, RaftMessage
    from bitnexus.consensus.ready import HardState, Save

MAX_APPLY_BYTES: Final = 1 << 20
"""Committed blocks handed out by one `ready`, so that catching up comes in slices."""


class Raft:
    """The consensus state of one member. See the module's text for how it is driven."""

    def __init__(
        self,
        *,
        config: RaftConfig,
        member: MemberId,
        cluster_id: bytes,
        sealer: Sealer,
        chain: ChainView,
        hard_state: HardState,
        applied_index: int,
        random: Random,
    ) -> None:
        """Takes up where the durable state left off, as a follower of its last term.

        `applied_index` is how far the caller has applied; `ready` goes on from the next block.
        `random` must not repeat itself from one start to the next. Who the members are is in the
        chain; `member` need not be one of them, yet or any longer.
        """
        self.config = config
        self.member = member
        self._sealer = sealer
        self.random = random
        self._now_us = 0
        self._wall_us = 0
        self._clocks = Clocks()
        self.role = Role.FOLLOWER
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.leader: MemberId | None = None
        self._lost_leader: MemberId | None = None
        """Whom this member followed until their connection broke: nobody waits for its vote."""
        self.alarm: str | None = None
        self.is_disk_full = False
        """Whether this member's disk has no room for more of users' blocks than are sealed."""
        self._holds_back = False
        """Whether it had none for one that is sealed, when it was looked at last: they wait."""
        self.dropped: Counter[str] = Counter()
        self.quorum_losses = 0
        """How often this member stepped down because no majority responded."""
        commit_index = max(hard_state.commit_index, applied_index)
        self.log = Log(chain, commit_index=commit_index, applied_index=applied_index)
        assert self.log.last_term <= self.term, "a term is saved before its blocks"
        self.fetch_through = 0
        """The highest index that a leader asked this member to fetch by itself."""
        self._append_handler = AppendHandler(self.log, cluster_id, dropped=self.dropped)
        self.leadership: Leadership | None = None
        self._send_after_save = SendAfterSave(hard_state)
        self._election_timer = ElectionTimer(config, random)
        self._poll = Poll(self.voters)
        self._asked_reads = AskedReads(base=random.getrandbits(62))
        self._messages: list[Outgoing] = []
        self._reads: list[ConfirmedRead] = []

    @property
    def voters(self) -> frozenset[MemberId]:
        """The members that count in majorities, by the latest membership in the log."""
        return self.log.roster.latest.voters

    @property
    def removed_at(self) -> int | None:
        """The committed block that removed this member, if there is one."""
        if self.member in self.log.roster.latest.keys:
            return None  # nobody who was removed comes back
        gone = self.log.roster.former(self.log.commit_index).get(self.member)
        return gone[1] if gone else None

    # Inputs

    def advance(self, now_us: int, wall_us: int) -> None:
        """The clock moves, before a message is taken; only `tick` lets a timeout run out.

        `now_us` is monotonic, `wall_us` only stamps blocks (no safety on it).
        """
        assert now_us >= self._now_us, "monotonic time never falls"
        self._now_us = now_us
        self._wall_us = wall_us

    def tick(self, now_us: int, wall_us: int) -> None:
        """Time passes, and what was due is done."""
        self.advance(now_us, wall_us)
        self._clocks.heard(self.member, wall_us, now_us)
        if not self._election_timer.has_begun:
            self._election_timer.rest(now_us)
            if self.voters == {self.member}:
                self._election_timer.due_us = now_us  # it would wait for nobody
        if self.alarm is not None:
            return
        if self.leadership is None:
            if now_us >= self._election_timer.due_us:
                self._campaign()
        elif now_us >= self.leadership.next_heartbeat_us:
            self._check_leadership(self.leadership)

    def wake_us(self) -> int:
        """When `tick` and `ready` have something to do next if nothing else happens.

        Until then time may pass untold: whoever drives this member may sleep.
        """
        if self.alarm is not None:
            due_us = self._now_us + self.config.election_max_us
        elif self.leadership is not None:
            due_us = self.leadership.next_heartbeat_us
        else:
            due_us = self._election_timer.due_us
        return min(due_us, self._send_after_save.resume_us)

    def has_timed_out(self, now_us: int) -> bool:
        """Whether others, or the own disk, were silent for so long that `tick` draws conclusions.

        Who was held up itself is to be handed first what they have said meanwhile.
        """
        if self.leadership is None:
            return now_us >= self._election_timer.due_us
        if now_us < self.leadership.next_heartbeat_us:
            return False
        if self._send_after_save.saving_us(now_us) >= self.config.election_max_us:
            return True
        return not self.leadership.in_contact(now_us=now_us, within_us=self.config.election_max_us)

    def step(self, source: MemberId, message: RaftMessage) -> None:
        """Takes one message from the authenticated member `source`.

        A faulty message is dropped and counted in `dropped`. Nothing is raised but what the chain
        raises where a damaged block is needed to check the message.
        """
        if source == self.member or not self._knows(source):
            self.dropped["stranger"] += 1
        elif self.alarm is None and self._accept_term(source, message):
            self._handle(source, message)

    def propose(self, transactions: Sequence[bytes]) -> Block:
        """Seals `transactions` into the next block; only the leader may, and none twice."""
        assert self.leadership is not None, "only the leader seals"
        time_us = self._clocks.stamp_us(self.voters, wall_us=self._wall_us, now_us=self._now_us)
        block = self._sealer.seal(
            self.log.last_tip, term=self.term, transactions=transactions, wall_us=time_us
        )
        extend(self.log, block)
        return block

    def change_membership(self, change: Change) -> Block:
        """Seals a block of its own that changes one member; the change is in force at once.

        Raises:
            ChangeError: this member does not lead, or the change must not be made now, or ever.
        """
        leadership = self._require_leadership()
        leadership.plan(change, self._now_us)
        change_id = self.random.randbytes(TRANSACTION_ID_BYTES)
        before = self.log.roster.latest
        block = self.propose([change_transaction(change, before, change_id=change_id)])
        leadership.note_members(self._now_us)
        return block

    def transfer_leadership(self, target: MemberId | None = None) -> MemberId:
        """Begins to transfer the leadership to `target`, or to the closest voter; returns which.

        Until that member leads, or an election timeout is over, nothing is to be proposed
        (dissertation §3.10): see `may_propose`.

        Raises:
            ChangeError: this member does not lead, or the target cannot.
        """
        return self._require_leadership().transfer_leadership(target, self._now_us)

    def _require_leadership(self) -> Leadership:
        if self.leadership is None:
            raise ChangeError(ChangeRefusal.NOT_LEADER, "this node does not lead")
        return self.leadership

    @property
    def may_propose(self) -> bool:
        """Whether this member leads and is not transferring its leadership."""
        return self.leadership is not None and self.leadership.transfer is None

    @property
    def lacks_disk_space(self) -> bool:
        """Whether this member's disk, or those of a majority, have no room for users' blocks.

        While it leads, it must not seal any: they would wait in memory until there is room again.
        """
        if self.leadership is None:
            return self.is_disk_full
        return self.is_disk_full or not self.leadership.majority_has_room(self._now_us)

    @property
    def wrong_clocks(self) -> dict[MemberId, int]:
        """The voters whose clocks are wrong, and by how much; the leader alone can tell."""
        return {} if self.leadership is None else self._clocks.wrong(self.voters)

    @property
    def known_commits(self) -> tuple[int, int]:
        """A term and the index through which this member knows, by it or before, what is committed.

        Whoever is told takes both together, so neither may be ahead of the other: while a new term
        is being saved, what became known in it does not count.
        """
        durable = self._send_after_save.durable
        return durable.term, (
            self.log.commit_index if self._has_saved_term else durable.commit_index
        )

    @property
    def has_committed(self) -> bool:
        """Whether the next `ready` has blocks to apply.

        None before the present term is saved: what is applied counts as committed after a crash,
        but a leader of the term that this member would be back in may have another block there.
        """
        return self.log.has_committed and self._has_saved_term

    @property
    def awaits_others(self) -> bool:
        """Whether a leader has sent, saved and applied all that it can until somebody answers.

        `ready` would only spread the news of a commit, which may wait for a moment.
        """
        if self.leadership is None or self._messages or self.log.has_committed:
            return False
        return not self.log.has_unsaved(self.log.last_index) and self.leadership.awaits_followers

    @property
    def save_started_us(self) -> int | None:
        """When the save in flight began, or None if no save is in flight."""
        return self._send_after_save.started_us

    @property
    def _has_saved_term(self) -> bool:
        return self._send_after_save.durable.term == self.term

    def take_fetched(self, term: int, first: int, blocks: Sequence[bytes]) -> None:
        """Takes committed blocks from `first` on that another member, in `term`, sent when asked.

        They are verified like a leader's. Where they contradict blocks that are not known to be
        committed here, those give way: what is committed is in the log of every leader to come.
        The sender may know of the commit from a leader of its term; one of an older term, whose
        log may differ, must not be followed any longer. Where nothing is news, nor is the term.
        """
        if self.alarm is not None or self.leadership is not None:
            return
        tip = self.log.last_tip
        try:
            last_index = self._append_handler.take_committed(first, blocks)
        except ContradictionError as error:
            self.raise_alarm(str(error))
            return
        known_term = max(self.term, self.log.last_term)
        if last_index > self.log.commit_index:
            known_term = later_term(known_term, term)
        if known_term > self.term:
            self._become_follower(known_term)
        elif self.log.last_tip is not tip and self.role is not Role.FOLLOWER:
            # What it asked votes for is its log no more, and who votes may have changed.
            self._become_follower(self.term)
        self._commit(last_index)

    def read(self, token: int) -> None:
        """Asks for a linearizable read; `Ready.reads` answers with the same token.

        Tokens rise from call to call. Reads lost with their leader are answered with None. One
        whose request or reply the network lost is answered with the next one that gets through:
        the caller asks again after a while.
        """
        if self.leadership is not None:
            self.leadership.read(Reader(None, token))
        elif self.leader is not None:
            self._send(self.leader, ReadRequest(self.term, self._asked_reads.ask(token)))
        else:
            self._reads.append(ConfirmedRead(token, None))

    def unreachable(self, peer: MemberId) -> None:
        """The connection to `peer` broke. A lost leader is not waited for any longer.

        Only a hint: it shortens this member's own election timeout, and every other member that
        still hears the leader refuses the pre-vote.
        """
        if peer == self.leader and self.leadership is None:
            self._lost_leader = peer
            self._election_timer.doubt(self._now_us)

    def raise_alarm(self, text: str) -> None:
        """Chains contradict each other, or one itself: take no further part, keep what there is."""
        self._become_follower(self.term)
        self.alarm = f"CORRUPT: {text}"

    def saved(self, save: Save) -> None:
        """`save` is durable. Messages that depended on it are in the next `ready`."""
        self._send_after_save.saved(save)
        self.log.mark_saved(save.blocks)
        self._advance_commit()
        self._release_messages()

    def note_room(self, *, is_disk_full: bool) -> None:
        """The disk was looked at: whether users' transactions must not be taken any more.

        What is sealed may find room all the same, for that margin is left.
        """
        self.is_disk_full = is_disk_full
        self._holds_back = False

    def refused(self, save: Save) -> None:
        """The disk had no room for `save`, of which nothing was written.

        Its blocks stay in memory, unsaved and so not acknowledged. Those that hold something of
        users are not tried again until `note_room`. A leader must not forget them to let another
        one lead: who has saved them may still make them committed, and the ledger would fork.
        """
        self.is_disk_full = self._holds_back = True
        self._send_after_save.refused(save, self._now_us)
        self.log.take_back()

    def ready(self) -> Ready:
        """What the caller must do now. It may send the messages at once."""
        if self.leadership is not None:
            self._messages += self.leadership.messages(self._now_us)
            self._reads += self.leadership.confirmed_reads
            self.leadership.confirmed_reads.clear()
        reads, self._reads = tuple(self._reads), []
        committed = self.log.take_committed(MAX_APPLY_BYTES) if self.has_committed else ()
        return Ready(*self.take_urgent(), committed, reads)

    def take_urgent(self) -> tuple[tuple[Outgoing, ...], Save | None]:
        """The messages and the save of `ready`: all that a follower's leader waits for."""
        messages, self._messages = tuple(self._messages), []
        save = self._send_after_save.next_save(
            self.log,
            term=self.term,
            vote=self.vote,
            now_us=self._now_us,
            holds_back=self._holds_back,
        )
        return messages, save

    # Messages and their terms

    def _handle(self, source: MemberId, message: RaftMessage) -> None:
        match message:
            case Heartbeat():
                self._on_heartbeat(source, message)
            case HeartbeatReply() | AppendReply() | AppendRejection() | ReadRequest():
                self._on_follower_message(source, message)
            case Append():
                self._on_append(source, message)
            case PreVoteRequest():
                self._on_pre_vote_request(source, message)
            case PreVoteReply():
                self._on_pre_vote_reply(source, message)
            case VoteRequest():
                self._on_vote_request(source, message)
            case VoteReply():
                self._on_vote_reply(source, message)
            case TimeoutNow():
                self._on_timeout_now(source)
            case ReadReply():
                self._on_read_reply(message)
            case _:
                assert_never(message)

    def _accept_term(self, source: MemberId, message: RaftMessage) -> bool:
        """Settles terms (paper §5.1); False where the message needs no handler."""
        if message.term < self.term:
            self._answer_stale(source, message)
            return False
        if disturbs(message) and self._leader_is_alive():
            # "If a server receives a RequestVote request within the minimum election timeout of
            # hearing from a current leader, it does not update its term or grant its vote"
            # (dissertation §4.2.3).
            self.dropped["sticky"] += 1
            return False
        if message.term == self.term or isinstance(message, PreVoteRequest):
            return True
        if isinstance(message, PreVoteReply) and message.granted:
            return True
        if later_term(self.term, message.term) == self.term:
            self.dropped["term out of reach"] += 1
            return False
        self._become_follower(message.term)
        return True

    def _answer_stale(self, source: MemberId, message: RaftMessage) -> None:
        """A member of an older term learns ours, so that it is not stuck (paper §5.1)."""
        match message:
            case PreVoteRequest():
                self._send(source, PreVoteReply(term=self.term, granted=False))
            case VoteRequest():
                self._send(source, self._vote_reply(granted=False))
            case Append() | Heartbeat():
                self._send(source, self._heartbeat_reply(NO_REPLY))
            case _:
                self.dropped["stale"] += 1

    def _leader_is_alive(self) -> bool:
        within_us = self.config.election_min_us
        if self.leadership is not None:
            return self.leadership.in_contact(now_us=self._now_us, within_us=within_us)
        return self.leader is not None and self._election_timer.trusts_leader(self._now_us)

    def _knows(self, source: MemberId) -> bool:
        """Whether `source` is a member as far as this log tells, or was until a moment ago."""
        roster = self.log.roster
        return source in roster.latest.keys or source in roster.at(self.log.commit_index).keys

    # Elections

    def _campaign(self) -> None:
        """The election timeout ran out: ask for pre-votes (paper §5.2, dissertation §9.6).

        A candidate whose own vote is not durable yet has a slow disk, not a lost election. Who may
        not lead asks nobody, but has lost its leader all the same.
        """
        is_voting = self.role is Role.CANDIDATE and not self._is_durable
        if self._save_is_slow() or is_voting:
            self._election_timer.rest(self._now_us)
            return
        if not self._may_campaign():
            self._become_follower(self.term)
            return
        self._become_pre_candidate()
        request = PreVoteRequest(self.term + 1, self.log.last_index, self.log.last_term)
        for peer in self._peers():
            self._send(peer, request)
        self._on_pre_vote_reply(self.member, PreVoteReply(self.term + 1, granted=True))

    def _may_campaign(self) -> bool:
        """Whether this member may be the one that the others need.

        "A server that is not part of its own latest configuration … should still start new
        elections" until the new one is committed (dissertation §4.2.2). So should a learner, after
        a long time without a leader: it may have the longest log, and a voter may need its vote,
        by a promotion that the learner's own log does not hold. Else both would wait for ever.
        """
        return self._may_vote() or (
            self.member in self.log.roster.latest.keys
            and self._election_timer.lost_for_us(self._now_us)
            >= LEARNER_TIMEOUT_FACTOR * self.config.election_max_us
        )

    def _may_vote(self) -> bool:
        """Whether this member is a voter, or one whose removal is not committed."""
        roster = self.log.roster
        if roster.latest_index <= self.log.commit_index or self.member in roster.latest.keys:
            return self.member in self.voters
        is_elector = self.member in roster.electors(self.log.last_index + 1)
        return is_elector and self.member in roster.at(roster.latest_index - 1).voters

    def _on_timeout_now(self, source: MemberId) -> None:
        """The leader transfers its leadership to this member, which needs no pre-vote (§3.10)."""
        if source != self.leader or not self._may_vote() or self._save_is_slow():
            self.dropped["untimely handover"] += 1
            return
        self._become_candidate(transfer=True)

    def _on_pre_vote_request(self, source: MemberId, request: PreVoteRequest) -> None:
        # A term out of reach is refused here too: the vote in it would be.
        is_later = later_term(self.term, request.term) > self.term
        if is_later and self._is_up_to_date(request):
            self._send(source, PreVoteReply(term=request.term, granted=True))
        else:
            self._send(source, PreVoteReply(term=self.term, granted=False))

    def _on_pre_vote_reply(self, source: MemberId, reply: PreVoteReply) -> None:
        if source == self._lost_leader:
            self._lost_leader = None  # it is back, and its vote may be the one that decides
        if self.role is not Role.PRE_CANDIDATE:
            return
        if not reply.granted or reply.term == self.term + 1:
            self._poll.count(source, granted=reply.granted)
        if self._poll.is_won:
            self._become_candidate()
        elif self._poll.is_lost:
            self._become_follower(self.term)

    def _on_vote_request(self, source: MemberId, request: VoteRequest) -> None:
        """Votes once a term, first come, first served, for a log as up to date as its own.

        "Each server will vote for at most one candidate in a given term, on a
        first-come-first-served basis" (paper §5.2); the restriction is §5.4.1's.
        """
        self._clocks.heard(source, request.wall_us, self._now_us)
        granted = self.vote in {None, source} and self._is_up_to_date(request)
        if granted:
            self.vote = source
            self._election_timer.rest(self._now_us)
        self._send(source, self._vote_reply(granted=granted))

    def _on_vote_reply(self, source: MemberId, reply: VoteReply) -> None:
        self._clocks.heard(source, reply.wall_us, self._now_us)
        if self.role is not Role.CANDIDATE:
            return
        self._poll.count(source, granted=reply.granted)
        if self._poll.is_won:
            self._become_leader()
        elif self._poll.is_lost:
            self._become_follower(self.term)
            # The pre-vote told that this log can win: the vote was split.
            self._election_timer.retry(self._now_us)

    def _is_up_to_date(self, request: PreVoteRequest | VoteRequest) -> bool:
        """The later last term wins, then the longer log (paper §5.4.1)."""
        ours = (self.log.last_term, self.log.last_index)
        return (request.last_term, request.last_index) >= ours

    # Roles

    def _become_follower(self, term: int, leader: MemberId | None = None) -> None:
        assert term >= self.term, "terms never fall"
        if term > self.term:
            self.term = term
            self.vote = None
        self.role = Role.FOLLOWER
        self._lose_reads()
        if self.leadership is not None:
            self._election_timer.begin_anew(self._now_us)
        self.leadership = None
        self.leader = leader
        if leader is not None:
            self._lost_leader = None
        self._election_timer.rest(self._now_us)

    def _become_pre_candidate(self) -> None:
        assert self.role is not Role.LEADER, "a leader does not campaign"
        self.role = Role.PRE_CANDIDATE
        self.leader = None
        self._lose_reads()
        self._poll = Poll(self.voters)
        self._election_timer.rest(self._now_us)

    def _become_candidate(self, *, transfer: bool = False) -> None:
        """Follows a won pre-vote, or the leader's own wish."""
        assert (self.role is Role.FOLLOWER) == transfer, "only a leader's wish skips the pre-vote"
        assert self.role is not Role.LEADER, "a leader does not campaign"
        self._lose_reads()
        self.leader = None
        self.role = Role.CANDIDATE
        self.term += 1
        self.vote = self.member
        self._poll = Poll(self.voters)
        if self._lost_leader is not None and not transfer:  # a transfer shows that it is alive
            self._poll.count(self._lost_leader, granted=False)
        self._election_timer.rest(self._now_us)
        last = self.log.last_index, self.log.last_term
        request = VoteRequest(self.term, *last, transfer, self._wall_us)
        for peer in self._peers():
            self._send(peer, request)
        self._send(self.member, self._vote_reply(granted=True))

    def _become_leader(self) -> None:
        assert self.role is Role.CANDIDATE, "a leader is elected"
        assert self.vote == self.member, "a leader voted for itself"
        self.role = Role.LEADER
        self.leader = self.member
        self.leadership = Leadership(
            term=self.term,
            member=self.member,
            log=self.log,
            config=self.config,
            now_us=self._now_us,
        )
        # A block of the new term at once, so that older ones can be committed (paper §5.4.2, §8).
        self.propose(())

    def _follow(self, source: MemberId) -> bool:
        """Contact from the leader of this term; False where the term has another leader already.

        Election Safety (paper §5.2) allows one leader a term: whoever claims to be a second one
        lies, and is not believed.
        """
        if self.leader not in {None, source}:
            self.dropped["second leader of a term"] += 1
            return False
        if self.role is not Role.FOLLOWER or self.leader is None:
            self._become_follower(self.term, leader=source)
        self._election_timer.heard(self._now_us)
        return True

    def _goes_on_leading(self, leadership: Leadership) -> bool:
        """Steps down without a quorum (dissertation §6.2), or transfers when the disk stalls."""
        now_us = self._now_us
        saving_us = self._send_after_save.saving_us(now_us)
        if not leadership.in_contact(now_us=now_us, within_us=self.config.election_max_us):
            self.quorum_losses += 1
            self._become_follower(self.term)
        elif self._save_is_slow() and leadership.is_overtaken(saving_us):
            self._transfer_leadership_at_once(leadership)
        return self.leadership is leadership

    def _transfer_leadership_at_once(self, leadership: Leadership) -> None:
        """Steps down, and has the closest follower campaign at once, if one is in contact."""
        successor = leadership.successor(self._now_us)
        if successor is not None:
            self._messages.append(Outgoing(successor, TimeoutNow(self.term)))
        self._become_follower(self.term)

    def _lose_reads(self) -> None:
        tokens = self._asked_reads.lose()
        if self.leadership is not None:
            lost = self.leadership.lost_readers()
            tokens += [reader.token for reader in lost if reader.source is None]
            self._reads += self.leadership.confirmed_reads
        self._reads += [ConfirmedRead(token, None) for token in tokens]

    # Followers

    def _on_append(self, source: MemberId, append: Append) -> None:
        if not self._follow(source):
            return
        try:
            reply = self._append_handler.take(append)
        except ContradictionError as error:
            self.raise_alarm(str(error))
            return
        if isinstance(reply, AppendReply):
            self._commit(min(append.commit_index, reply.match_index))
            self._send(source, reply, reply.match_index)
        else:
            self._send(source, reply)

    def _on_heartbeat(self, source: MemberId, heartbeat: Heartbeat) -> None:
        if not self._follow(source):
            return
        if heartbeat.commit_index > self.log.last_index:
            self.raise_alarm("this member acknowledged blocks that it does not hold any more")
            return
        self._commit(heartbeat.commit_index)
        self.fetch_through = max(self.fetch_through, heartbeat.fetch_through)
        if heartbeat.round != NO_REPLY:
            self._send(source, self._heartbeat_reply(heartbeat.round))

    # Leaders

    def _on_follower_message(self, source: MemberId, message: FollowerMessage) -> None:
        """Takes a follower's message to its leader; ignores it if this member leads no longer."""
        if self.leadership is not None and source in self.leadership.followers:
            self.leadership.step(source, message, self._now_us)
            if isinstance(message, HeartbeatReply):
                self._clocks.heard(source, message.wall_us, self._now_us)
            elif isinstance(message, AppendReply):
                self._advance_commit()

    def _commit(self, index: int) -> None:
        if index > self.log.commit_index:
            self.log.commit_to(index)

    def _advance_commit(self) -> None:
        if self.leadership is None:
            return
        self._commit(self.leadership.next_commit_index())
        log = self.log
        if self.member in self.voters or log.roster.latest_index > log.commit_index:
            return
        if log.term_at(log.commit_index) == self.term:
            # "The leader … steps down … once C_new is committed" (dissertation §4.2.2), and one
            # that only learns once a voter can lead in its place.
            self._transfer_leadership_at_once(self.leadership)

    def _check_leadership(self, leadership: Leadership) -> None:
        """The checks that a leader makes with each heartbeat."""
        if not self._goes_on_leading(leadership):
            return
        if leadership.transfer is not None and self._now_us >= leadership.transfer.deadline_us:
            leadership.transfer = None
        if self.is_disk_full and leadership.transfer is None:
            leadership.transfer_to_room(self._now_us)
        self._promote(leadership)

    def _promote(self, leadership: Leadership) -> None:
        """A learner that has come near votes from now on, as soon as a change may be made."""
        promotion = leadership.promotion(self._now_us)
        if promotion is not None:
            self.change_membership(promotion)

    def _on_read_reply(self, reply: ReadReply) -> None:
        confirmed = self._asked_reads.answered(reply.token)
        self._reads += [ConfirmedRead(token, reply.read_index) for token in confirmed]

    # Sending

    def _peers(self) -> list[MemberId]:
        return sorted(self.voters - {self.member})

    def _vote_reply(self, *, granted: bool) -> VoteReply:
        return VoteReply(self.term, granted, self._wall_us)

    def _heartbeat_reply(self, contact_round: int) -> HeartbeatReply:
        log = self.log
        return HeartbeatReply(
            self.term,
            contact_round,
            log.last_index,
            log.saved_index,
            self.is_disk_full,
            self._wall_us,
        )

    def _send(self, target: MemberId, message: RaftMessage, match_index: int = 0) -> None:
        """Sends now, or once the term, the vote and the blocks through `match_index` are saved."""
        self._send_after_save.add(Outgoing(target, message), match_index)
        self._release_messages()

    def _release_messages(self) -> None:
        saved_index = self.log.saved_index
        for outgoing in self._send_after_save.release(self.term, self.vote, saved_index):
            if outgoing.target != self.member:
                self._messages.append(outgoing)
                continue
            assert isinstance(outgoing.message, VoteReply), "a member tells itself its own vote"
            # That took its time on the disk: the answers of the others have theirs.
            self._election_timer.rest(self._now_us)
            self._on_vote_reply(self.member, outgoing.message)

    def _save_is_slow(self) -> bool:
        return self._send_after_save.saving_us(self._now_us) >= self.config.election_max_us

    @property
    def _is_durable(self) -> bool:
        return self._send_after_save.is_hard_state_durable(self.term, self.vote)
