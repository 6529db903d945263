"""Faulty methods, and wrappers that make correct methods faulty.

They cover the Raft core, durability, damaged and full disks, deduplication and the responses to
clients. `defects.py` specifies the method that each function replaces.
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
from bitnexus.node.protocol.outcomes import NodeReceipt
from bitnexus.storage.index.recent import Place, ids_of

# Messages sent before their state is durable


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
    """An append is acknowledged once the term is saved, before its blocks are."""

    def send(self, target, message, match_index=0):
        right(self, target, message, 0 if isinstance(message, AppendReply) else match_index)

    return send


def claims_saved(self, contact_round):
    """A heartbeat reply reports unsaved blocks as saved."""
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
    """A save appends new blocks without truncating the conflicting blocks."""

    def take_save(self, through):
        return None, right(self, through)[1]

    return take_save


def forgets_last_block(right):
    """A crash loses the last block, although the disk reported it as durable."""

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
    """A vote that arrives twice counts twice, as the vote of a voter that has not replied."""
    self._answers[min(self._voters - self._answers.keys(), default=voter)] = granted


def longer_log_wins(self, request):
    """Votes compare only the lengths of the logs, not their last terms."""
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
    """The quorum is one member too small."""
    matches = [progress.match_index for progress in self.followers.values()]
    indexes = sorted([self._log.saved_index, *matches], reverse=True)
    candidate = indexes[max(0, len(indexes) // 2 - 1)]
    if candidate > self._log.commit_index and self._log.term_at(candidate) == self._term:
        return int(candidate)
    return int(self._log.commit_index)


def unbounded_heartbeat(self, member, contact_round, _now_us):
    """A heartbeat's commit index is not limited to the follower's match index."""
    self._sent_commit[member] = self._log.commit_index
    return Heartbeat(
        term=self._term, commit_index=self._log.commit_index, round=contact_round, fetch_through=0
    )


def commits_unmatched(right):
    """A follower applies the leader's commit index to blocks that may not match."""

    def on_append(self, source, append):
        right(self, source, append)
        if self.alarm is None and self.leader == source:
            self._commit(min(append.commit_index, self.log.last_index))

    return on_append


def truncates_always(right):
    """A duplicate block truncates all blocks after it."""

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
    """The consistency check of the previous block is skipped."""

    def take(self, append):
        if append.previous_index <= self._log.last_index:
            return AppendReply(append.term, match_index=self._take_blocks(append))
        return right(self, append)

    return take


def follows_old_terms(right):
    """Appends from an older term are accepted."""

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
    """The leader seals blocks older than their parents after its clock steps back."""

    def seal(self, parent, *, term, transactions, wall_us, **more):
        block = right(self, parent, term=term, transactions=transactions, wall_us=wall_us, **more)
        header = msgspec.structs.replace(block.header, timestamp_us=wall_us)
        unsigned = assemble_block(header, bytes(64), transactions)
        return assemble_block(header, self._signing_key.sign(unsigned.hash).signature, transactions)

    return seal


# Reads


def confirms_alone(right):
    """A read is confirmed without any response from a follower."""

    def confirm(self):
        with mock.patch.object(self, "_confirms_itself", return_value=True):
            return right(self)

    return confirm


def reads_before_own_commit(right):
    """A new leader serves reads before it has committed a block of its own term."""

    def messages(self, now_us):
        self._has_committed_in_term = lambda: True
        try:
            return right(self, now_us)
        finally:
            del self._has_committed_in_term

    return messages


def reads_by_lease(right):
    """Contact within the last election timeout is treated as proof of leadership."""

    def confirm(self):
        if self._waiting:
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
    """Two more blocks are evicted from memory than the index store has written."""

    def flushed(self, index):
        right(self, index + 2)

    return flushed


def reports_unwritten(right):
    """The index reports a batch as applied, but writes its rows only with the next batch."""

    def apply(self, blocks):
        staged = self.__dict__.setdefault("staged", [])
        if staged:
            self.applied_index = staged[0].index - 1
            right(self, staged)
        self.applied_index = blocks[-1].index
        staged[:] = blocks

    return apply


def takes_commit_for_applied(right):
    """A restart resumes from the commit index, even if the index store is behind it."""

    def init(self, **given):
        held = given["hard_state"]
        given["applied_index"] = max(held.commit_index, given["applied_index"])
        right(self, **given)

    return init


def treats_refused_save_as_durable(right):
    """A save that failed for lack of space is treated as durable."""

    def end(self, ended):
        if ended is self._in_flight and ended.pending is None:
            self._in_flight = None
            self._on_durable(ended.save)
        else:
            right(self, ended)

    return end


def ignores_refused_save(_right):
    """The node ignores a failed save and continues."""
    return lambda _self, _save, _error: None


def acknowledges_unapplied(right):
    """Clients get receipts as soon as a block is committed, before it is saved or applied."""

    def pump(self):
        log = self.raft.log
        for index in range(log.applied_index + 1, log.commit_index + 1):
            block = log.block(index)
            self._pending.settle_block(block, ids_of(block))
        return right(self)

    return pump


def cuts_at_damage(right):
    """Startup truncates the chain at its first damaged block."""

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


# Exactly-once recording and responses to clients


class Forgetful(set[bytes]):
    """A set that stays empty."""

    def update(self, *_ids):
        """Discards the ids."""


def forgets_tail(right):
    """Transactions that are sealed but not yet applied are sealed again."""

    def init(self, *given):
        right(self, *given)
        self.unapplied = Forgetful()

    return init


def keeps_queue(right):
    """A member that leads again continues with the mempool of its last leadership."""

    def init(self, raft, books, *given, **named):
        right(self, raft, books, *given, **named)
        self.mempool = vars(books).setdefault("kept_mempool", self.mempool)
        self.dedup._mempool = self.mempool

    return init


def ignores_index_store(self, ids):
    """Deduplication ignores the index store."""
    return self._recent.places(ids)


def drops_rows_early(self, index):
    """Evicting one block also evicts its users' rows from all other flushed blocks."""
    if not self._entries or self._entries[0].index > index:
        return True
    entry = self._entries.popleft()
    for one in entry.ids:
        del self._places[one]
    if entry.users is None:
        self._take_unread()
    for user in entry.users or ():
        rows = self._histories.get(user, [])
        self._histories[user] = [row for row in rows if row >> 16 > index]
    return False


def receipt_ignores_content(transaction_id, _raw, block, position, _content):
    """A known id gets its receipt even if the content differs."""
    return NodeReceipt(transaction_id, block.index, position, block.hash, block.timestamp_us)


def settles_ignoring_content(right):
    """A waiting client gets a receipt for its id even if other content was recorded."""

    def settle(self, block, ids):
        for position, transaction_id in enumerate(ids):
            entry = self._find(transaction_id)
            for waiter in entry.waiters if entry is not None else ():
                receipt = NodeReceipt(
                    transaction_id, block.index, position, block.hash, block.timestamp_us
                )
                waiter.submission.settle(waiter.slot, receipt)
        right(self, block, ids)

    return settle


def acknowledges_sealed(right):
    """The leader's clients get receipts as soon as a block is sealed."""

    def seal(self):
        before = self.raft.log.last_index
        more = right(self)
        for index in range(before + 1, self.raft.log.last_index + 1):
            block = self.raft.log.block(index)
            self._pending.settle_block(block, ids_of(block))
        return more

    return seal


def remembers_sealed(right):
    """The leader notes the ids that it sealed at each index, for `settles_by_index`."""

    def seal(self):
        before = self.raft.log.last_index
        more = right(self)
        notes = self.__dict__.setdefault("notes", {})
        for index in range(before + 1, self.raft.log.last_index + 1):
            notes[index] = ids_of(self.raft.log.block(index))
        return more

    return seal


def settles_by_index(right):
    """The noted ids are acknowledged when any block is applied at their index."""

    def apply(self, block):
        noted = self.__dict__.get("notes", {}).get(block.index, [])
        self._pending.settle_block(block, ids_of(block))
        for position, transaction_id in enumerate(noted):
            entry = self._pending._find(transaction_id)
            for waiter in entry.waiters if entry is not None else ():
                receipt = NodeReceipt(
                    transaction_id, block.index, position, block.hash, block.timestamp_us
                )
                waiter.submission.settle(waiter.slot, receipt)
        right(self, block)

    return apply


def refuses_what_fills(right):
    """The transaction that fills the queue is accepted, but reported as refused."""

    def admit(self, transactions, *given):
        refused = right(self, transactions, *given)
        return refused if self.mempool.has_room(0) else list(transactions)

    return admit


def repeats_last(right):
    """The next page of an ascending history begins with the last row of the page before."""

    def history(self, user_id, *, after, newest_first, **options):
        if after is not None and not newest_first:
            index, position = after
            after = Place(index, position - 1) if position else Place(index - 1, 0xFFFF)
        return right(self, user_id, after=after, newest_first=newest_first, **options)

    return history
