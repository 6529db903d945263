"""Mistakes: each function makes a wrong method of a right one, or is a wrong one.

They are in the core, about what is durable, damaged or full, and in what the replica records twice
or tells clients wrongly. Relies on the insides of `consensus`, of `node.member.replica`, and of the
simulated disk, index and machine; `defects.py` says where each belongs.
"""

from unittest import mock

import msgspec

import bitnexus.consensus.append_entries
from bitnexus.consensus.block import InvalidBlockError, assemble_block, tip_after
from bitnexus.consensus.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
)
from bitnexus.consensus.quorum import majority_index
from bitnexus.consensus.ready import HardState, Outgoing
from bitnexus.node.outcomes import Receipt
from bitnexus.storage.index.recent import Place, ids_of

# What leaves before it is durable


def sends_at_once(*kinds):
    """Messages of these kinds do not wait for a save."""

    def make(right):
        def send(self, target, message, match_index=0):
            if type(message) in kinds and target != self.member:
                self._messages.append(Outgoing(target, message))
            else:
                right(self, target, message, match_index)

        return send

    return make


def acknowledges_unsaved(right):
    """The term is waited for, the blocks are not."""

    def send(self, target, message, match_index=0):
        right(self, target, message, 0 if isinstance(message, AppendReply) else match_index)

    return send


def claims_saved(self, contact_round):
    """A heartbeat's reply tells of what is only held."""
    return HeartbeatReply(
        self.term,
        contact_round,
        self.log.last_index,
        self.log.last_index,
        self.is_disk_full,
        self._wall_us,
    )


def forgets_vote(right):
    """A restart reads the term and not the vote."""

    def init(self, **given):
        held = given["hard_state"]
        given["hard_state"] = HardState(held.term, None, held.commit_index)
        right(self, **given)

    return init


def forgets_to_truncate(right):
    """A save appends the new blocks and leaves what they contradict."""

    def take_save(self, through):
        return None, right(self, through)[1]

    return take_save


def forgets_last_block(right):
    """A disk that says durable and is not: a crash loses the last block."""

    def crash(self):
        right(self)
        if self.last_index > self.hard_state.commit_index:
            del self._blocks[-1]
            del self._tips[-1]

    return crash


# Elections


def votes_again(self, source, request):
    """A second candidate of the same term gets a vote as well."""
    granted = self._is_up_to_date(request)
    if granted:
        self.vote = source
        self._election_timer.reset(self._now_us)
    self._send(source, self._vote_reply(granted=granted))


def counts_every_reply(self, voter, *, granted):
    """A vote that arrives twice counts twice."""
    self._answers[voter + bytes([len(self._answers) % 256])] = granted


def longer_log_wins(self, request):
    """The length of the log alone decides."""
    return bool(request.last_index >= self.log.last_index)


def proposes_nothing_empty(right):
    """A new leader seals no block of its own term."""

    def propose(self, transactions):
        return right(self, transactions) if transactions else None

    return propose


# Replication and commit


def counts_any_term(self):
    """Blocks of older terms are committed by counting."""
    matches = [progress.match_index for progress in self.followers.values()]
    return max(int(self._log.commit_index), majority_index([self._log.saved_index, *matches]))


def counts_itself_unsaved(self):
    """The leader counts itself before its own save is durable."""
    matches = [progress.match_index for progress in self.followers.values()]
    candidate = majority_index([self._log.last_index, *matches])
    if candidate > self._log.commit_index and self._log.term_at(candidate) == self._term:
        return candidate
    return int(self._log.commit_index)


def counts_one_less(self):
    """A majority is taken to be one member fewer."""
    matches = [progress.match_index for progress in self.followers.values()]
    indexes = sorted([self._log.saved_index, *matches], reverse=True)
    candidate = indexes[max(0, len(indexes) // 2 - 1)]
    if candidate > self._log.commit_index and self._log.term_at(candidate) == self._term:
        return int(candidate)
    return int(self._log.commit_index)


def unbounded_heartbeat(self, member, contact_round, _now_us):
    """A heartbeat names the commit index whatever the follower holds."""
    self._sent_commit[member] = self._log.commit_index
    return Heartbeat(
        term=self._term, commit_index=self._log.commit_index, round=contact_round, fetch_through=0
    )


def commits_unmatched(right):
    """A follower commits by the leader's word up to the end of its own log."""

    def on_append(self, source, append):
        right(self, source, append)
        if self.alarm is None and self.leader == source:
            self._commit(min(append.commit_index, self.log.last_index))

    return on_append


def truncates_always(right):
    """Whatever follows a block that is already there is thrown away."""

    def take_block(self, block, index, leader_term):
        log = self._log
        if index <= log.last_index and log.hash_at(index) == block.hash:
            if index > log.commit_index:
                tip = log.tip_at(index)
                log.truncate_from(index)
                log.append(block, tip)
            return True
        return right(self, block, index, leader_term)

    return take_block


def ignores_previous(right):
    """The block before an append's own is not compared with the leader's."""

    def take(self, append):
        if append.previous_index <= self._log.last_index:
            return AppendReply(append.term, match_index=self._take_blocks(append))
        return right(self, append)

    return take


def follows_old_terms(right):
    """Appends of an older term are taken."""

    def accept_term(self, source, message):
        return isinstance(message, Append) or right(self, source, message)

    return accept_term


def overlooks(rule):
    """A follower does not check one rule of blocks."""

    def make(right):
        def verify(parent, block, **given):
            try:
                return right(parent, block, **given)
            except InvalidBlockError as error:
                if error.rule is not rule:
                    raise
                return tip_after(parent, block)

        return verify

    return (bitnexus.consensus.append_entries, "verify_block", make)


@property
def clock_time(self):
    """The next block's timestamp ignores the parent's timestamp."""
    return self._clocks.stamp_us(self.voters, wall_us=self._wall_us, now_us=self._now_us)


def seals_clock_time(right):
    """A leader's clock that went back makes blocks older than their parents."""

    def seal(self, parent, *, term, transactions, wall_us, **more):
        block = right(self, parent, term=term, transactions=transactions, wall_us=wall_us, **more)
        header = msgspec.structs.replace(block.header, timestamp_us=wall_us)
        unsigned = assemble_block(header, bytes(64), transactions)
        return assemble_block(header, self._signing_key.sign(unsigned.hash).signature, transactions)

    return seal


# Reads


def confirms_alone(right):
    """A read is confirmed without hearing of anybody."""

    def confirm(self):
        reads = self._read_round
        if reads is not None:
            for progress in self.followers.values():
                progress.echoed_round = max(progress.echoed_round, reads.round)
        return right(self)

    return confirm


def reads_before_own_commit(right):
    """A new leader reads by a commit index that it only inherited."""

    def start(self):
        log = self._log
        with mock.patch.object(log, "term_at", return_value=self._term):
            return right(self)

    return start


def reads_by_lease(right):
    """Contact within the last election timeout is taken for proof of leadership."""

    def confirm(self):
        if self._read_round is not None:
            latest_us = max(progress.last_contact_us for progress in self.followers.values())
            if self.in_contact(now_us=latest_us, within_us=self._config.election_max_us):
                return confirms_alone(right)(self)
        return right(self)

    return confirm


def answers_unapplied(right):
    """A read is answered before its index is applied."""

    def release(self, _applied_index):
        right(self, 1 << 60)

    return release


def drops_too_much(right):
    """Memory forgets two blocks more than the index store has."""

    def flushed(self, index):
        right(self, index + 2)

    return flushed


def reports_unwritten(right):
    """The index tells how far it reaches before the rows are written, with the next batch."""

    def apply(self, blocks):
        staged = self.__dict__.setdefault("staged", [])
        if staged:
            self.applied_index = staged[0].index - 1
            right(self, staged)
        self.applied_index = blocks[-1].index
        staged[:] = blocks

    return apply


def takes_commit_for_applied(right):
    """A restart goes on from what was committed, whether or not the index has it."""

    def init(self, **given):
        held = given["hard_state"]
        given["applied_index"] = max(held.commit_index, given["applied_index"])
        right(self, **given)

    return init


def saved_without_room(right):
    """A save for which there is no room is taken for durable."""

    def end(self, ended):
        if ended is self._in_flight and ended.pending is None:
            self._in_flight = None
            self._on_durable(ended.save)
        else:
            right(self, ended)

    return end


def goes_on_without_room(_right):
    """A save that was refused is forgotten, and the node goes on."""
    return lambda _self, _save, _error: None


def acknowledges_unapplied(right):
    """Clients hear of a block as soon as it is committed, before it is applied or even saved."""

    def pump(self):
        log = self.raft.log
        for index in range(log.applied_index + 1, log.commit_index + 1):
            block = log.block(index)
            self._pending.settle_block(block, ids_of(block))
        return right(self)

    return pump


def cuts_at_damage(right):
    """A start cuts the chain off before its first damaged block, as if it had never been saved."""

    def start(self):
        chain = self.disk.chain
        if chain.damaged:
            first = min(chain.damaged)
            del chain._blocks[first:]
            del chain._tips[first:]
            chain.damaged.clear()
            held = chain.hard_state
            commit_index = min(held.commit_index, first - 1)
            chain.hard_state = msgspec.structs.replace(held, commit_index=commit_index)
            index = self.disk.index
            index.applied_index = 0
            index._places.clear()
            index._histories.clear()
        right(self)

    return start


# Exactly once, and what clients hear


class Forgetful(set[bytes]):
    """A set into which nothing goes."""

    def update(self, *_ids):
        """Forgets at once."""


def forgets_tail(right):
    """What is sealed and not applied yet is sealed again."""

    def init(self, **given):
        right(self, **given)
        self._dedup.unapplied = Forgetful()

    return init


def looks_in_memory_alone(self, ids):
    """What the index store holds is forgotten."""
    return self._recent.places(ids)


def drops_rows_early(self, index):
    """One block goes at a time, and its users' rows in all that is flushed go with it."""
    if not self._entries or self._entries[0].index > index:
        return True
    entry = self._entries.popleft()
    for one in entry.ids:
        del self._places[one]
    if entry.users is None:
        self._unread_transactions -= len(self._unread.popleft().ids)
    for user in entry.users or ():
        rows = self._histories.get(user, [])
        self._histories[user] = [row for row in rows if row >> 16 > index]
    return False


def recorded_whatever(transaction_id, _raw, block, position):
    """An id that is known gets its receipt, whatever the content."""
    return Receipt(transaction_id, block.index, position, block.hash, block.timestamp_us)


def settles_whatever(right):
    """A waiter hears a receipt for its id, whatever was recorded."""

    def settle(self, block, ids):
        for position, transaction_id in enumerate(ids):
            entry = self._find(transaction_id)
            for waiter in entry.waiters if entry is not None else ():
                receipt = Receipt(
                    transaction_id, block.index, position, block.hash, block.timestamp_us
                )
                waiter.submission.settle(waiter.slot, receipt)
        right(self, block, ids)

    return settle


def acknowledges_sealed(right):
    """The leader's clients hear a receipt as soon as a block is sealed."""

    def seal(self):
        before = self.raft.log.last_index
        more = right(self)
        for index in range(before + 1, self.raft.log.last_index + 1):
            block = self.raft.log.block(index)
            self._pending.settle_block(block, ids_of(block))
        return more

    return seal


def remembers_sealed(right):
    """The leader notes which ids went into which index ..."""

    def seal(self):
        before = self.raft.log.last_index
        more = right(self)
        notes = self.__dict__.setdefault("notes", {})
        for index in range(before + 1, self.raft.log.last_index + 1):
            notes[index] = ids_of(self.raft.log.block(index))
        return more

    return seal


def settles_by_index(right):
    """... and acknowledges them when anything is applied there."""

    def apply(self, block):
        noted = self.__dict__.get("notes", {}).get(block.index, [])
        self._pending.settle_block(block, ids_of(block))
        for position, transaction_id in enumerate(noted):
            entry = self._pending._find(transaction_id)
            for waiter in entry.waiters if entry is not None else ():
                receipt = Receipt(
                    transaction_id, block.index, position, block.hash, block.timestamp_us
                )
                waiter.submission.settle(waiter.slot, receipt)
        right(self, block)

    return apply


def refuses_what_fills(right):
    """The transaction that fills the queue is taken, and its client is told that it was not."""

    def add(self, transaction_id, raw):
        taken = right(self, transaction_id, raw)
        return bool(taken and len(self) < self._limits.transactions)

    return add


def repeats_last(right):
    """The next page of an ascending history begins with the last row of the page before."""

    def history(self, user_id, *, after, newest_first, **options):
        if after is not None and not newest_first:
            index, position = after
            after = Place(index, position - 1) if position else Place(index - 1, 0xFFFF)
        return right(self, user_id, after=after, newest_first=newest_first, **options)

    return history
