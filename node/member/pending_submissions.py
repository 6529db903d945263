"""Clients' submit calls whose transactions are neither committed nor refused yet, by their ids.

A `Submission` is one call: a single transaction or a batch. `PendingSubmissions` holds the bytes of
every such transaction of this node's own clients, so that the node can offer it to the next leader
again. Relies on canonical bytes: equal content is equal bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.consensus.block import transaction_ids
from bitnexus.node.member.build_outcome import receipts, recorded_outcome, timed_out
from bitnexus.node.outcomes import Accepted, Outcome, Receipt, Refusal, Wait

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from bitnexus.consensus.block import Block

WAITERS_PER_ID: Final = 16
"""How many calls may wait for one id; real retries need fewer. The queue's limits count ids and
bytes, which repeats of one transaction do not increase."""


class Submission:
    """One call's transactions and their outcomes, in the order sent; a slot is a place in it.

    `on_done` is called once, with all outcomes, as soon as each transaction has one. `on_settled`
    is called with each run of outcomes as soon as it is known, and with the slot of the first.
    `on_end` is called, perhaps repeatedly, once the call is over: just before the last
    `on_settled`. A call that does not wait for the commit is over only when none of its
    transactions is held any more.
    """

    __slots__ = (
        "_held",
        "_next",
        "_on_done",
        "_on_end",
        "_on_settled",
        "_open",
        "_outcomes",
        "_slots",
        "ids",
        "transactions",
        "wait",
    )

    def __init__(
        self,
        transactions: Sequence[bytes],
        *,
        wait: Wait,
        on_done: Callable[[list[Outcome]], None] | None = None,
        on_settled: Callable[[int, Sequence[Outcome]], None] | None = None,
        on_end: Callable[[Submission], None] | None = None,
    ) -> None:
        """Takes canonical bytes; at least one."""
        assert transactions, "a submission is never empty"
        self.transactions = transactions
        self.ids = transaction_ids(transactions)
        self.wait = wait
        self._on_done = on_done
        self._on_settled = on_settled
        self._on_end = on_end
        self._outcomes: list[Outcome | None] = [None] * len(transactions)
        self._open = len(transactions)
        self._held = 0
        self._next = 0
        self._slots: dict[bytes, int] | None = None

    @property
    def is_done(self) -> bool:
        """Whether every transaction has its outcome."""
        return self._open == 0

    def settle(self, slot: int, outcome: Outcome) -> None:
        """Sets the outcome of one transaction; the first one counts."""
        if self._outcomes[slot] is not None:
            return
        self._outcomes[slot] = outcome
        self._open -= 1
        self._tell(slot, [outcome])

    def settle_run(self, slot: int, receipts: list[Receipt]) -> None:
        """Sets the outcomes of a run of transactions from `slot` on, and releases them.

        Each of them was held once, and none has an outcome yet.
        """
        end = slot + len(receipts)
        self._outcomes[slot:end] = receipts
        self._open -= len(receipts)
        assert self._open >= 0, "each has one outcome"
        self._held -= len(receipts)
        self._next = end
        self._tell(slot, receipts)

    def _tell(self, slot: int, outcomes: Sequence[Outcome]) -> None:
        """Calls the callbacks for outcomes that were just set, from `slot` on."""
        is_done = self._open == 0
        is_over = is_done and (self._held == 0 or self.wait is Wait.COMMITTED)
        if is_over and self._on_end is not None:
            self._on_end(self)
        on_settled, on_done = self._on_settled, self._on_done
        if is_done:
            # The callbacks may refer to this call, and a node hardly ever collects cyclic garbage.
            self._on_settled = self._on_done = None
        if on_settled is not None:
            on_settled(slot, outcomes)
        if is_done and on_done is not None:
            on_done([outcome for outcome in self._outcomes if outcome is not None])

    def slot_of(self, transaction_id: bytes) -> int:
        """The slot of an id that occurs once; mostly the one after the last that was settled."""
        if self._next < len(self.ids) and self.ids[self._next] == transaction_id:
            return self._next
        if self._slots is None:
            self._slots = {one: slot for slot, one in enumerate(self.ids)}
        return self._slots[transaction_id]

    @property
    def is_all_open(self) -> bool:
        """Whether no transaction has an outcome: a caller may give up before all are offered."""
        return self._open == len(self.ids)

    def is_open(self, slot: int) -> bool:
        """Whether that transaction has no outcome."""
        return self._outcomes[slot] is None

    def hold(self, count: int = 1) -> None:
        """Notes that `PendingSubmissions` holds `count` more of its transactions."""
        self._held += count

    def release(self) -> None:
        """Notes that it holds one less."""
        self._held -= 1
        if self._held == 0 and self.is_done and self._on_end is not None:
            self._on_end(self)

    @property
    def is_held(self) -> bool:
        """Whether `PendingSubmissions` holds any of its transactions, to offer it again."""
        return self._held > 0


class Waiter(NamedTuple):
    """One transaction of a submission that waits for its outcome, with its bytes."""

    raw: bytes
    submission: Submission
    slot: int


@dataclass(slots=True)
class _Entry:
    """The waiters of one id, and how the id was offered to leaders.

    `forward` is the number of the message that forwarded the id. `is_traceable` is False once the
    id was offered a second time, or queued by this member as leader: one refusal then no longer
    proves that no leader accepted it.
    """

    waiters: list[Waiter]
    forward: int | None = None
    is_traceable: bool = True


class PendingSubmissions:
    """The unsettled transactions of this node's own clients, by id.

    Most come in batches, and no other call waits for their ids. Then the entry of each id is the
    submission itself, which takes a tenth of the time that an `_Entry` would.
    """

    def __init__(self) -> None:
        """Starts empty."""
        self._entries: dict[bytes, _Entry | Submission] = {}
        self._forwards: dict[bytes, int | None] = {}
        """Of ids whose entry is a submission: the forward that each was sent in, None before that.

        It is missing where the entry would not be traceable.
        """
        self.size_bytes = 0
        """The size of all transactions that are held."""

    def __len__(self) -> int:
        """How many ids are unsettled."""
        return len(self._entries)

    def __contains__(self, transaction_id: bytes) -> bool:
        """Whether that id is unsettled."""
        return transaction_id in self._entries

    def __iter__(self) -> Iterator[bytes]:
        """The ids, in order of arrival."""
        return iter(self._entries)

    def is_disjoint(self, fresh: dict[bytes, bytes]) -> bool:
        """Whether none of these ids is unsettled."""
        return fresh.keys().isdisjoint(self._entries.keys())

    def unsettled(self, ids: Sequence[bytes]) -> list[bytes]:
        """The ids among `ids` that are unsettled. Mostly none is."""
        if self._entries.keys().isdisjoint(ids):
            return []
        return [transaction_id for transaction_id in ids if transaction_id in self._entries]

    def may_join(self, transaction_id: bytes, submission: Submission) -> bool:
        """Whether one more call may wait for an id; a call that waits already always may."""
        entry = self._entries.get(transaction_id)
        if not isinstance(entry, _Entry) or len(entry.waiters) < WAITERS_PER_ID:
            return True
        return entry.waiters[-1].submission is submission

    def add_whole(
        self, submissions: Sequence[Submission], size_bytes: int, *, is_queued: bool
    ) -> None:
        """Adds all ids of some submissions; `is_queued` where this member queued them as leader.

        The submissions wait for the commit, each id is in them once, and no other call waits for
        one of them yet. `size_bytes` is the size of their transactions.
        """
        for submission in submissions:
            submission.hold(len(submission.ids))
            self._entries.update(dict.fromkeys(submission.ids, submission))
            if not is_queued:
                self._forwards.update(dict.fromkeys(submission.ids))
        self.size_bytes += size_bytes

    def add(self, transaction_id: bytes, waiter: Waiter) -> None:
        """Adds a waiter for an id. Equal bytes are held once."""
        waiter.submission.hold()
        entry = self._find(transaction_id)
        if entry is None:
            self._entries[transaction_id] = _Entry([waiter])
            self.size_bytes += len(waiter.raw)
        else:
            same = next((held.raw for held in entry.waiters if held.raw == waiter.raw), None)
            if same is None:
                self.size_bytes += len(waiter.raw)
            entry.waiters.append(waiter if same is None else waiter._replace(raw=same))
        if waiter.submission.wait is Wait.ACCEPTED:
            waiter.submission.settle(waiter.slot, Accepted(transaction_id))

    def raw_of(self, transaction_id: bytes) -> bytes | None:
        """The bytes to offer for an id: those of its first waiter."""
        entry = self._entries.get(transaction_id)
        if isinstance(entry, Submission):
            return entry.transactions[entry.slot_of(transaction_id)]
        return None if entry is None else entry.waiters[0].raw

    def note_queued(self, transaction_id: bytes) -> None:
        """Notes that this member queued an id as leader: another leader may still commit it."""
        entry = self._entries[transaction_id]
        if isinstance(entry, _Entry):
            entry.is_traceable = False
        else:
            self._forwards.pop(transaction_id, None)

    def note_forward(self, transaction_id: bytes, number: int) -> None:
        """Notes that an id is sent in the forward `number`."""
        entry = self._entries[transaction_id]
        if isinstance(entry, _Entry):
            entry.is_traceable = entry.is_traceable and entry.forward is None
            entry.forward = number
        elif self._forwards.get(transaction_id, number) is None:
            self._forwards[transaction_id] = number
        else:
            self._forwards.pop(transaction_id, None)

    def settle_block(self, block: Block, ids: Sequence[bytes]) -> None:
        """Answers the waiters of an applied block's ids with receipts, or with conflicts."""
        if self._entries.keys().isdisjoint(ids):
            return
        position = 0
        while position < len(ids):
            entry = self._entries.get(ids[position])
            if not isinstance(entry, Submission):
                self._settle_one(block, ids[position], position)
                position += 1
            else:
                position += self._settle_run(entry, block, ids, position)

    def _settle_run(
        self, submission: Submission, block: Block, ids: Sequence[bytes], position: int
    ) -> int:
        """Settles the ids that follow in the block as in the submission; returns how many."""
        slot = submission.slot_of(ids[position])
        own_ids = submission.ids[slot : slot + len(ids) - position]
        end = position + len(own_ids)
        if own_ids != ids[position:end]:
            pairs = zip(own_ids, ids[position:end], strict=True)
            end = position + next(place for place, (one, other) in enumerate(pairs) if one != other)
            del own_ids[end - position :]
        raws = block.transactions[position:end]
        owners = list(map(self._entries.get, own_ids))
        own_raws = tuple(submission.transactions[slot : slot + len(raws)])
        if owners.count(submission) < len(owners) or raws != own_raws:
            for place, one in enumerate(own_ids, position):
                self._settle_one(block, one, place)
            return len(own_ids)
        for one in own_ids:
            del self._entries[one]
        if self._forwards:
            for one in own_ids:
                self._forwards.pop(one, None)
        self.size_bytes -= sum(map(len, raws))
        first = block.index, position
        submission.settle_run(slot, receipts(own_ids, first, block.hash, block.timestamp_us))
        return len(own_ids)

    def _settle_one(self, block: Block, transaction_id: bytes, position: int) -> None:
        if transaction_id in self._entries:
            for raw, submission, slot in self._pop(transaction_id).waiters:
                submission.settle(slot, recorded_outcome(transaction_id, raw, block, position))
                submission.release()

    def refuse(
        self, transaction_id: bytes, number: int, refusal_of: Callable[[bytes], Refusal]
    ) -> None:
        """The leader refused an id in the forward `number`.

        The waiters get the refusal only if that was the only offer. Another offer may still be
        committed, so they go on waiting, and are answered "unknown" at their deadline. Transactions
        that were accepted without waiting for the commit are kept and offered again. This relies on
        the transport, which delivers at most once: a second copy of a forward might be accepted.
        """
        entry = self._find(transaction_id)
        if entry is None or not entry.is_traceable or entry.forward != number:
            return
        for waiter in entry.waiters:
            if waiter.submission.wait is not Wait.ACCEPTED:
                waiter.submission.settle(waiter.slot, refusal_of(transaction_id))
        self._keep(transaction_id, lambda waiter: waiter.submission.wait is Wait.ACCEPTED)

    def expire(self, submission: Submission, slot: int | None = None, cause: str = "") -> None:
        """Settles a call, or one slot, as "unknown" at its deadline. `cause` explains the delay."""
        slots = range(len(submission.ids)) if slot is None else range(slot, slot + 1)
        ids = submission.ids[slots.start : slots.stop]
        if submission.is_held:
            # In the order of the call, never in that of hashes: it becomes the order of forwards.
            for transaction_id in dict.fromkeys(ids):
                if transaction_id in self._entries:
                    self._keep(
                        transaction_id,
                        lambda waiter: (
                            waiter.submission is not submission or waiter.slot not in slots
                        ),
                    )
        for open_slot in filter(submission.is_open, slots):
            submission.settle(open_slot, timed_out(submission.ids[open_slot], cause))

    def _keep(self, transaction_id: bytes, stays: Callable[[Waiter], bool]) -> None:
        """Drops the waiters of an id for which `stays` is false."""
        entry = self._pop(transaction_id)
        kept: list[Waiter] = []
        gone: list[Waiter] = []
        for waiter in entry.waiters:
            (kept if stays(waiter) else gone).append(waiter)
        if kept:
            entry.waiters = kept
            self._entries[transaction_id] = entry
            self.size_bytes += _held_bytes(kept)
        for waiter in gone:
            waiter.submission.release()

    def _find(self, transaction_id: bytes) -> _Entry | None:
        """The entry of an id, if there is one. A submission is replaced by an `_Entry` first."""
        entry = self._entries.get(transaction_id)
        if isinstance(entry, Submission):
            slot = entry.slot_of(transaction_id)
            waiter = Waiter(entry.transactions[slot], entry, slot)
            is_traceable = transaction_id in self._forwards
            forward = self._forwards.pop(transaction_id, None)
            entry = self._entries[transaction_id] = _Entry([waiter], forward, is_traceable)
        return entry

    def _pop(self, transaction_id: bytes) -> _Entry:
        entry = self._find(transaction_id)
        assert entry is not None, "somebody waits for it"
        del self._entries[transaction_id]
        self.size_bytes -= _held_bytes(entry.waiters)
        return entry


def _held_bytes(waiters: list[Waiter]) -> int:
    """The bytes that waiters of one id hold: equal transactions are one object."""
    if len(waiters) == 1:
        return len(waiters[0].raw)
    return sum(len(raw) for raw in {waiter.raw for waiter in waiters})
