"""A leader's intake: admits transactions to the mempool, deduplicates them, and seals blocks.

Transactions come from this member's clients, from its resends and from followers. All of them pass
`_admit`, which skips the ids that are already queued or sealed. The mempool is sealed in order. An
intake ends with its leadership, and its queue is lost, because each member resends its own writes.

A write is reported as refused only if no copy of it can commit. The intake therefore never refuses
an id that is queued, sealed or applied. It also marks each of this member's own transactions that
it queues, because a later leader can commit the sealed copy and still refuse a forwarded copy.

A resent single transaction may exceed the queue's limits, because new writes would otherwise take
each free place first, and a write that a member has accepted would starve. An ordered batch may
not, because it can need seconds of work. Its client's deadline ends it instead.

An ordered batch is queued or refused as a whole, because a payment that overtook its deposit would
be declined forever. A batch can contain groups (`consensus/accounts/groups.py`), and a group is
queued only if all of its ids are new. Otherwise the batch is queued without that group, which keeps
the order. An id in flight precedes the batch in the log, so it is committed no later than the
batch, and that settles the whole group. Each member binds all the others, so a conflict of one
member proves that no member can ever be committed.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from itertools import filterfalse
from math import inf
from typing import Final

from bitnexus.consensus.accounts.groups import group_size, slot_of
from bitnexus.consensus.accounts.operations import ACCOUNTS_FORMAT
from bitnexus.consensus.block import transaction_ids
from bitnexus.consensus.messages import Forward, ForwardRefusal, MemberId
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.books import MemberBooks, Sealed
from bitnexus.node.member.deduplication import Deduplicator
from bitnexus.node.member.forward_checks import authors_by_id, has_valid_authors, valid_transactions
from bitnexus.node.member.mempool import Mempool, QueueLimits
from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission
from bitnexus.node.member.route import Route
from bitnexus.node.member.sealing_pace import SMALL_PIPELINE_BLOCKS, SealingPace
from bitnexus.storage.index.recent import Lookup

PIPELINE_BLOCKS: Final = 16
RECOVERY_US: Final = 1_000_000
"""How long a leader must have capacity, and refuse no forward, before it stops reporting `is_full`.

Followers therefore resend nothing early during an overload. A follower that misses the heartbeats
of this period has lost its leader, which resets its backoff.
"""


class _Unit(Enum):
    """The transactions that are admitted or refused together."""

    SINGLE = auto()
    """Each transaction is admitted or refused alone."""
    RESENT = auto()
    """Like `SINGLE`, but the transactions may exceed the queue's limits."""
    ALL = auto()
    """Independent transactions, which the caller offers singly if they do not fit together."""
    BATCH = auto()


class Intake(Route):
    """The queue of one leadership, and the route of the leader's own clients."""

    is_local = True
    pipeline_blocks = PIPELINE_BLOCKS

    def __init__(
        self,
        raft: Raft,
        books: MemberBooks,
        pending: PendingSubmissions,
        *,
        lookup: Lookup,
        limits: QueueLimits,
        dropped: Counter[str],
    ) -> None:
        """Create the intake of Raft's current leadership. `dropped` counts invalid forwards."""
        assert raft.leadership is not None, "only a leader has an intake"
        self._raft = raft
        self._leadership = raft.leadership
        self._books = books
        self._pending = pending
        self._dropped = dropped
        self.mempool = Mempool(limits)
        self.dedup = Deduplicator(raft.log, lookup, self.mempool)
        self._pace = SealingPace()

    # Admission

    @property
    def transit_us(self) -> int:
        """The transit time is 0, because the mempool belongs to this member."""
        return 0

    def has_room_for_batch(self, size_bytes: int, count: int, /) -> bool:
        """Return True if the mempool can take a batch of this size."""
        return self.mempool.has_room_for_batch(size_bytes, count)

    def note_arrivals(self, count: int, now_us: int, *, is_group: bool = False) -> None:
        """Count the transactions for the pace of sealing."""
        self._pace.arrived(count, now_us, is_group=is_group)

    def send_new(self, transactions: dict[bytes, bytes], authors: Mapping[bytes, str], /) -> bool:
        """Queue all of these transactions, or return False. The caller marks them as queued."""
        return not self._admit(transactions, authors, _Unit.ALL)

    def resend(self, ids: Sequence[bytes], /) -> bool:
        """Queue each pending transaction that fits. Return True if all of them fit."""
        transactions: dict[bytes, bytes] = {}
        authors: dict[bytes, str] = {}
        for transaction_id in filterfalse(self.dedup.is_in_flight, ids):
            raw = self._pending.raw_of(transaction_id)
            assert raw is not None, "the bytes of an unsettled transaction are missing"
            transactions[transaction_id] = raw
            authors[transaction_id] = self._pending.author_of(transaction_id)
        self._pending.note_queued(*ids)
        return not self._admit(transactions, authors, _Unit.RESENT)

    def send_batch(self, batch: Submission, /) -> bool:
        """Queue all unsettled transactions of an ordered batch, or return False."""
        transactions = self._pending.unsettled_part(batch)
        authors = dict.fromkeys(transactions, batch.author) if batch.author else {}
        self._pending.note_queued(*transactions)
        if self._awaits_guarded(batch.transactions):
            return True
        return not self._admit(transactions, authors, _Unit.BATCH)

    def take_forward(
        self, source: MemberId, forward: Forward, now_us: int
    ) -> ForwardRefusal | None:
        """Queue a follower's new transactions, and return a refusal of those that do not fit."""
        raft = self._raft
        self._leadership.note_clients(source, now_us)  # a retry causes no append
        is_disk_full = raft.lacks_disk_space
        if is_disk_full and self._has_successor:
            self._dropped["forward to a full leader"] += 1
            return None  # the follower resends the transactions to the next leader
        if not has_valid_authors(forward):
            self._dropped["forwarded transaction is invalid"] += len(forward.transactions)
            return None
        if forward.is_ordered and self._awaits_guarded(forward.transactions):
            return None
        new = self.dedup.without_duplicates(forward.transactions, self._dropped)
        if len(new) < len(forward.transactions):
            new = list(_whole_groups(dict(new), forward.transactions).items())
        is_group = len(new) > 1 and group_size(new[0][1]) == len(new)
        self.note_arrivals(len(new), now_us, is_group=is_group)
        has_accounts = raft.log.roster.format_at(raft.log.last_index) >= ACCOUNTS_FORMAT
        transactions = dict(valid_transactions(new, self._dropped, has_accounts=has_accounts))
        if is_disk_full:
            refused = list(transactions)
        else:
            unit = _unit_of(forward)
            refused = self._admit(transactions, authors_by_id(forward, transactions), unit)
        if not refused:
            return None
        self._leadership.full_us = now_us
        return ForwardRefusal(forward.number, tuple(refused), is_disk_full)

    @property
    def _has_successor(self) -> bool:
        is_transferring = self._leadership.transfer is not None
        return is_transferring or self._raft.successor_for_full_disk is not None

    def _awaits_guarded(self, batch: Sequence[bytes]) -> bool:
        """Return True if a batch must wait for its resend, because a queued id may be omitted.

        The rest of the batch would otherwise overtake its own item with that id (`lock_guard`).
        """
        guarded = self.mempool.guarded
        return bool(guarded) and not guarded.isdisjoint(transaction_ids(batch))

    def _admit(
        self, transactions: dict[bytes, bytes], authors: Mapping[bytes, str], unit: _Unit
    ) -> list[bytes]:
        """Queue the transactions that are not in flight, and return the ids that did not fit.

        The transactions must be valid and not applied. `authors` may omit an empty author.
        """
        new = self.dedup.without_in_flight(transactions)
        if len(new) < len(transactions):
            new = _whole_groups(new, transactions.values())
            authors = {new_id: authors[new_id] for new_id in new if new_id in authors}
        if unit is _Unit.ALL or unit is _Unit.BATCH:
            is_queued = self.mempool.add_all(new, authors, is_batch=unit is not _Unit.ALL)
            return [] if is_queued else list(new)
        is_resent = unit is _Unit.RESENT
        return [
            transaction_id
            for transaction_id, raw in new.items()
            if not self.mempool.add(
                transaction_id, raw, authors.get(transaction_id, ""), is_resent=is_resent
            )
        ]

    def check_capacity(self, now_us: int) -> None:
        """Stop reporting `is_full` once this leader has had capacity for `RECOVERY_US`."""
        leadership = self._leadership
        if leadership.full_us is None:
            return
        if self._raft.lacks_disk_space or not self.mempool.is_half_empty:
            leadership.full_us = now_us
        elif now_us - leadership.full_us >= RECOVERY_US:
            leadership.full_us = None

    # Sealing

    def seal_us(self, now_us: int, *, may_seal: bool, decoding: Callable[[], int]) -> int:
        """Return when the next block must be sealed, or `NEVER_US` if an event must come first.

        A full block is due while the pipeline has capacity, and a partial block when `SealingPace`
        or an expiry requires it. `decoding` estimates the transactions about to be submitted.
        """
        log = self._raft.log
        expiries = self._books.expiries
        if not self.mempool and (expiry_us := expiries.due_us()) > now_us:
            return expiry_us
        if not may_seal or self._raft.lacks_disk_space:
            return NEVER_US
        is_full = self.mempool.fills_block
        uncommitted = log.last_index - log.commit_index
        if uncommitted >= (PIPELINE_BLOCKS if is_full else SMALL_PIPELINE_BLOCKS):
            return NEVER_US  # wait for a commit, not for this member's own disk
        if is_full or not self.mempool:
            return now_us
        to_apply = 1 if self._raft.has_committed else 0  # applied later in this pump
        return self._pace.due_us(
            now_us,
            queued=len(self.mempool),
            unapplied=len(self.dedup.unapplied) - expiries.unapplied,
            blocks_in_flight=uncommitted + to_apply,
            decoding=decoding(),
        )

    def seal(self, now_us: int) -> Sealed | None:
        """Seal the oldest requests, or drop the invalid requests. Return None if postponed."""
        mempool = self.mempool
        sealed = self._books.seal(mempool.next_block(), now_us, mempool.authors, mempool.guarded)
        if sealed is None:
            return None
        for subject, ids in (("transaction", sealed.invalid), ("signature", sealed.forged)):
            if ids:
                self._dropped[f"forwarded {subject} is invalid"] += len(ids)
                self.mempool.remove(ids)
        if sealed.ids:
            self.mempool.remove(sealed.ids)
            self.mempool.per_block = len(sealed.ids) if self._books.budget.is_spent else inf
            self._pace.sealed(now_us)
            self.dedup.unapplied.update(sealed.ids)
        return sealed

    def note_applied(self, index: int, ids: Sequence[bytes], now_us: int) -> None:
        """Record that the block `index` was applied, so that its clients may submit again."""
        self.dedup.unapplied.difference_update(ids)
        self._pace.answered(len(ids) - self._books.expiries.applied(index), now_us)


def _unit_of(forward: Forward) -> _Unit:
    if forward.is_ordered:
        return _Unit.BATCH
    return _Unit.RESENT if forward.is_resent else _Unit.SINGLE


def _whole_groups(new: dict[bytes, bytes], offered: Collection[bytes]) -> dict[bytes, bytes]:
    """Return the `new` transactions, except the groups that have other `offered` members."""
    if not new:
        return new
    omitted = set(offered).difference(new.values())
    broken = {slot.digest for slot in map(slot_of, omitted) if slot is not None}
    if not broken:
        return new
    slots = zip(new.items(), map(slot_of, new.values()), strict=True)
    return dict(pair for pair, slot in slots if slot is None or slot.digest not in broken)
