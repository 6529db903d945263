"""Owns the writes of this member's clients, from their submission until they have an outcome.

A submitted transaction is a retry of a recorded transaction, is refused at once, or is accepted. An
accepted transaction stays pending until a block settles it, the leader refuses its only copy, or
its client's deadline ends. It travels on the current `Route`, and `Resends` repeats it. Both are
replaced with the leader, whereas the pending transactions remain.

A write is reported as refused only if no copy of it can commit. A transaction that is refused here
has not been passed to a route, and each copy of an accepted transaction is recorded in
`PendingSubmissions`. A client's retry is another write, so its refusal does not affect the first.

An ordered batch is accepted or refused as a whole. Each copy holds all of its unsettled
transactions, in order, and the batch is never sent again after a refusal or a timeout of a part.
"""

from collections.abc import Sequence
from itertools import islice, repeat

from bitnexus.consensus.accounts.operations import decode_operation
from bitnexus.consensus.accounts.rules import reopens
from bitnexus.consensus.block import MAX_BLOCK_BYTES, MAX_BLOCK_TRANSACTIONS, Block
from bitnexus.consensus.log import Log
from bitnexus.consensus.messages import ForwardRefusal
from bitnexus.node.member.build_outcome import no_space, queue_full
from bitnexus.node.member.forwarding import settle_refusal
from bitnexus.node.member.lock_guard import GUARD_MARK
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission, Waiter
from bitnexus.node.member.recorded_retries import RecordedRetries
from bitnexus.node.member.resends import Resends
from bitnexus.node.member.route import Route
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.storage.index.recent import Lookup, Place


class Submissions:
    """Accepts, refuses and settles the submissions of one member's clients."""

    def __init__(self, log: Log, lookup: Lookup, limits: QueueLimits) -> None:
        self._lookup = lookup
        self._limits = limits
        self.pending = PendingSubmissions()
        self.retries = RecordedRetries(log)
        self.route = Route()
        self.resends = Resends(self.route, self.pending)
        self._may_have_backlog = False
        """False if only a large batch, and not a former leadership, can have exceeded the limit."""

    def change_route(self, route: Route, now_us: int) -> None:
        """Send all pending transactions on the route of a new leader."""
        self.route = route
        if route.is_local:
            self._may_have_backlog = True
        self.resends = Resends(route, self.pending, self.resends.batches)
        self.resends.restart(now_us)

    def has_room(self, size_bytes: int, count: int = 1) -> bool:
        """Return True if `count` more transactions with a total of `size_bytes` may be pending."""
        blocks = self.route.pipeline_blocks
        limit = self._limits.transactions + blocks * MAX_BLOCK_TRANSACTIONS
        limit_bytes = self._limits.size_bytes + blocks * MAX_BLOCK_BYTES
        held_bytes = self.pending.size_bytes + size_bytes
        return len(self.pending) + count <= limit and held_bytes <= limit_bytes

    def submit(
        self, submissions: Sequence[Submission], now_us: int, no_space_reason: str | None
    ) -> None:
        """Accept or settle each transaction. With `no_space_reason`, only retries succeed.

        The ids of all submissions are looked up together, because each index read has a fixed cost.
        """
        if not self.pending:
            self.resends.note_idle(now_us)
        ids = [transaction_id for submission in submissions for transaction_id in submission.ids]
        places = self._lookup.places(ids)
        has_space = no_space_reason is None
        has_batches = any(submission.is_ordered for submission in submissions)
        may_combine = len(submissions) > 1 and not has_batches
        if may_combine and has_space and self._accept_in_bulk(submissions, places):
            self._note_sent(ids, now_us)
            return
        remaining_places = iter(places)
        sent: list[bytes] = []
        for submission in submissions:
            own_places = list(islice(remaining_places, len(submission.ids)))
            if has_space and self._accept_in_bulk([submission], own_places):
                accepted = submission.ids
            else:
                accepted = self._accept_each(submission, own_places, no_space_reason)
            if not submission.is_ordered:
                sent += accepted
            elif accepted:
                self.route.note_arrivals(len(accepted), now_us, is_group=submission.is_group)
                self.resends.add_batch(submission)
                self._may_have_backlog = self.route.is_local
        if sent:
            self._note_sent(sent, now_us)

    def take_refusal(self, refusal: ForwardRefusal, now_us: int) -> None:
        """Pass the leader's refusal on, and resend soon if the backlog exceeds the local limit."""
        settle_refusal(self.pending, refusal)
        self.resends.note_refusal()
        if self._may_have_backlog and not refusal.is_disk_full and not self.has_room(0, 0):
            self.resends.note_backlog(now_us)

    def settle_block(self, block: Block, ids: Sequence[bytes], now_us: int) -> int:
        """Settle the pending transactions of an applied block, and return their number."""
        before = len(self.pending)
        if not before:
            return 0
        oldest = next(iter(self.pending))
        self.pending.settle_block(block, ids)
        self.resends.resume_batches()
        if oldest not in self.pending:
            self.resends.note_progress(now_us)
        return before - len(self.pending)

    def end_overtaken(self, locked_through: str | None) -> None:
        """Stop waiting for the locks with `GUARD_MARK` that a newly applied lock has overtaken.

        The outcome is unknown, because a copy in flight is sealed if the lock moves back first.
        """
        for batch in self.resends.batches:
            if batch.author.startswith(GUARD_MARK):
                operations = map(decode_operation, self.pending.unsettled_part(batch).values())
                if reopens(operations, locked_through):
                    self.pending.expire(batch, cause="another request has locked a later day")

    def _accept_in_bulk(
        self, submissions: Sequence[Submission], places: Sequence[Place | None]
    ) -> bool:
        """Accept unordered submissions, or one batch, if all ids are new and fit.

        This is a shortcut for `_accept_each`, which costs ten times as much per transaction. It
        changes nothing if it returns False.
        """
        if any(places):
            return False
        transactions: dict[bytes, bytes] = {}
        authors: dict[bytes, str] = {}
        for submission in submissions:
            if submission.wait is not Wait.COMMITTED or not submission.is_all_open:
                return False
            transactions.update(zip(submission.ids, submission.transactions, strict=True))
            if submission.author and not submission.is_ordered:
                authors.update(zip(submission.ids, repeat(submission.author)))
        count = len(transactions)
        size_bytes = sum(map(len, transactions.values()))
        if count < len(places) or not self.pending.is_disjoint(transactions):
            return False
        is_batch = submissions[0].is_ordered
        if is_batch:
            fits = self._has_room_for_batch(size_bytes, count)
        else:
            fits = self.has_room(size_bytes, count) and self.route.send_new(transactions, authors)
        if fits:
            is_queued = self.route.is_local and not is_batch
            self.pending.add_whole(submissions, size_bytes, is_queued=is_queued)
        return fits

    def _accept_each(
        self, submission: Submission, places: Sequence[Place | None], no_space_reason: str | None
    ) -> list[bytes]:
        """Accept or settle each transaction of a submission, and return the accepted ids."""
        for slot, group in submission.groups.items():  # a group is recorded whole, in one block
            if (
                places[slot]
                and submission.is_open(slot)
                and None in places[group.start : group.stop]
            ):
                submission.refuse_group(slot)
        new_slots = [slot for slot, place in enumerate(places) if place is None]
        is_fitting_batch = submission.is_ordered and self._may_hold_batch(submission, new_slots)
        accepted: list[bytes] = []
        for slot, place in enumerate(places):
            transaction_id = submission.ids[slot]
            if not submission.is_open(slot):
                continue  # the client gave up, or the group has a conflict
            waiter = Waiter(submission.transactions[slot], submission, slot)
            if place is not None:
                self.retries.settle(submission, slot, place)
            elif no_space_reason is not None:
                submission.settle(slot, no_space(transaction_id, no_space_reason))
            elif is_fitting_batch:
                self.pending.add(transaction_id, waiter)
                accepted.append(transaction_id)
            elif not submission.is_ordered and self._send_single(transaction_id, waiter):
                accepted.append(transaction_id)
            else:
                submission.settle(slot, queue_full(transaction_id))
        return accepted

    def _may_hold_batch(self, batch: Submission, slots: Sequence[int]) -> bool:
        size_bytes = sum(len(batch.transactions[slot]) for slot in slots)
        may_join = all(self.pending.may_join(batch.ids[slot], batch) for slot in slots)
        return may_join and self._has_room_for_batch(size_bytes, len(slots))

    def _has_room_for_batch(self, size_bytes: int, count: int) -> bool:
        may_be_pending = self.has_room(*self._limits.batch_demand(size_bytes, count))
        return may_be_pending and self.route.has_room_for_batch(size_bytes, count)

    def _send_single(self, transaction_id: bytes, waiter: Waiter) -> bool:
        """Send a transaction and make it pending. Return False if it does not fit."""
        raw, submission, _slot = waiter
        if not self.has_room(len(raw)) or not self.pending.may_join(transaction_id, submission):
            return False
        authors = {transaction_id: submission.author} if submission.author else {}
        if not self.route.send_new({transaction_id: raw}, authors):
            return False
        self.pending.add(transaction_id, waiter)
        if self.route.is_local:
            self.pending.note_queued(transaction_id)
        return True

    def _note_sent(self, ids: list[bytes], now_us: int) -> None:
        self.route.note_arrivals(len(ids), now_us)
        self.resends.add(ids, now_us)
