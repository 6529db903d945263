"""Decides when a member sends its clients' unsettled transactions to the leader again.

Each accepted unit, which is a list of single transactions or an ordered batch, has a backoff. These
are all of its transitions:

    event                                           next step
    its backoff ends, and it is settled             The unit is forgotten.
    its backoff ends, and it may be in transit      It waits for `RESEND_US` again.
    its backoff ends, and it is lost or refused     It is sent, and its delay doubles.
    a full leader has capacity again                A delay that has grown ends.
    a contested id within a batch is settled        The rest of the batch is sent.
    a new leader, a reconnection, or a backlog      It is sent, and its backoff restarts.

Forwards commit in order, so a loss shows when the oldest transaction stops advancing. Until then,
every transaction that the leader has not refused counts as in transit. A backlog consists of
accepted transactions that did not fit the leader's queue.

Resending is always safe (`deduplication.py`), but a second copy can commit although the first was
refused. A write is reported as refused only if no copy of it can commit, so each route records
every copy in `PendingSubmissions`, and a resent write waits for its receipt or its deadline.
"""

from bisect import bisect_right, insort
from collections.abc import Iterable, Sequence
from itertools import filterfalse
from operator import attrgetter
from typing import Final, NamedTuple

from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.backoff import Backoff
from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission
from bitnexus.node.member.route import Route

RESEND_US: Final = 1_000_000
"""The initial delay before an unsettled transaction is resent; see `backoff.py`."""
BACKLOG_RESEND_US: Final = 50_000
"""The delay before a leader or a former leader resends a backlog that did not fit the queue.

The delay does not double, because each resend moves only as much as the queue holds, and a former
leader refuses new writes until its backlog has shrunk.
"""
BACKLOG_TRANSACTION_US: Final = 10
"""The further delay for each transaction of the backlog, which limits the CPU share of resends."""

_DUE_US: Final = attrgetter("backoff.due_us")


class _Singles(NamedTuple):
    """Transactions outside ordered batches that were sent together."""

    backoff: Backoff
    ids: list[bytes]


class Resends:
    """The timers of the pending transactions on one route. `restart` sends them the first time."""

    def __init__(
        self, route: Route, pending: PendingSubmissions, batches: Iterable[Submission] = ()
    ) -> None:
        self._route = route
        self._pending = pending
        self._singles: list[_Singles] = []
        """Sorted by due time."""
        self.batches = {batch: Backoff() for batch in batches}
        """In order of arrival. A batch whose backoff has not started is sent by the next pump."""
        self._backlog_us = NEVER_US
        self._progress_us = 0
        """When the oldest unsettled transaction became the oldest, or was sent by `restart`."""
        self._is_refused = False
        """True if the leader has refused a forward since nothing was pending."""
        self._is_leader_full = False

    @property
    def due_us(self) -> int:
        """The time of the next resend."""
        due_us = self._singles[0].backoff.due_us if self._singles else NEVER_US
        for backoff in self.batches.values():
            if not backoff.due_us:
                return 0
            due_us = min(due_us, backoff.due_us)
        if due_us < NEVER_US:
            due_us = max(due_us, self._hold_us)
        return min(due_us, self._backlog_us)

    # Events

    def add(self, ids: list[bytes], now_us: int) -> None:
        """Start the backoff of single transactions that were just sent.

        Without a leader, they need no timer, because the next route sends all that are pending.
        """
        if self._route.transit_us < NEVER_US:
            self._schedule(ids, Backoff(), now_us)

    def add_batch(self, batch: Submission) -> None:
        """Make an ordered batch due."""
        self.batches[batch] = Backoff()

    def resume_batches(self) -> None:
        """Make each batch due whose last copy ended early, if its rest can now be sent."""
        for batch in self.batches:
            if batch.awaited_slot is not None and not batch.is_open(batch.awaited_slot):
                batch.awaited_slot = None
                self.add_batch(batch)

    def restart(self, now_us: int) -> None:
        """Send everything again, because earlier copies may be lost."""
        self._route.discard_unsent()
        self._backlog_us = NEVER_US
        self._progress_us = now_us
        self._singles.clear()
        for backoff in self.batches.values():
            backoff.reset()
        self._resend(list(self._pending), Backoff(), now_us)

    def note_idle(self, now_us: int) -> None:
        """Record that nothing was pending until now."""
        self._progress_us = now_us
        self._is_refused = False

    def note_progress(self, now_us: int) -> None:
        """Record that a block has settled the oldest pending transaction."""
        self._progress_us = now_us
        if not self._pending:
            self._singles.clear()  # avoids wake-ups with nothing to resend

    def note_refusal(self) -> None:
        """Record that the leader has refused a forward."""
        self._is_refused = True

    def note_backlog(self, now_us: int) -> None:
        """Restart soon, because accepted transactions did not fit the leader's queue."""
        wait_us = BACKLOG_RESEND_US + BACKLOG_TRANSACTION_US * len(self._pending)
        self._backlog_us = min(self._backlog_us, now_us + wait_us)

    def note_leader_capacity(self, *, is_full: bool) -> None:
        """Record the state in a heartbeat, and end the grown delays if the leader has recovered."""
        has_recovered = self._is_leader_full and not is_full
        self._is_leader_full = is_full
        if not has_recovered or not self._is_refused:
            return
        # A unit in its first delay is probably still in transit.
        for singles in self._singles:
            if singles.backoff.delay_us > RESEND_US:
                singles.backoff.reset()
        self._singles.sort(key=_DUE_US)
        for batch, backoff in self.batches.items():
            if backoff.delay_us > RESEND_US:
                self.batches[batch] = Backoff(delay_us=RESEND_US)

    # Timers

    def tick(self, now_us: int) -> None:
        """Resend the backlog and the single transactions that are due."""
        if now_us >= self._backlog_us:
            self.restart(now_us)
        if not self._singles or now_us < self._singles[0].backoff.due_us:
            return
        if now_us < self._hold_us:
            self._forget_settled(now_us)
            return
        count = bisect_right(self._singles, now_us, key=_DUE_US)
        due = self._singles[:count]
        del self._singles[:count]
        for backoff, ids in due:
            lost = ids
            if self._may_be_in_transit(now_us):
                unsettled = self._pending.unsettled(ids)
                lost = list(filter(self._pending.is_refused, unsettled))
                if in_transit := list(filterfalse(self._pending.is_refused, unsettled)):
                    self.add(in_transit, now_us)
            self._resend(lost, backoff, now_us)

    def send_batches(self, now_us: int) -> None:
        """Send each ordered batch that is due, as a whole."""
        if not self.batches:
            return
        hold_us = self._hold_us
        for batch, backoff in list(self.batches.items()):
            if not batch.is_held:
                del self.batches[batch]
            elif not backoff.due_us or max(backoff.due_us, hold_us) <= now_us:
                self._send_batch(batch, backoff, now_us)

    def _forget_settled(self, now_us: int) -> None:
        """Drop the oldest due units that are settled, because progress keeps extending a hold."""
        while self._singles and self._singles[0].backoff.due_us <= now_us:
            if self._pending.has_any(reversed(self._singles[0].ids)):  # the last id settles last
                return
            del self._singles[0]

    def _send_batch(self, batch: Submission, backoff: Backoff, now_us: int) -> None:
        was_sent = backoff.delay_us > 0
        if (
            was_sent
            and self._may_be_in_transit(now_us)
            and not any(map(self._pending.is_refused, batch.ids))
        ):
            backoff.reset()
        elif not self._route.send_batch(batch):
            self.note_backlog(now_us)
        backoff.extend(now_us, RESEND_US)

    def _resend(self, ids: Sequence[bytes], backoff: Backoff, now_us: int) -> None:
        """Send the unsettled transactions among `ids`, and start their next delay."""
        unsettled = self._pending.unsettled(ids)
        if not unsettled:
            return
        self._schedule(unsettled, backoff, now_us)
        if not self._route.resend(unsettled):
            self.note_backlog(now_us)

    def _schedule(self, ids: list[bytes], backoff: Backoff, now_us: int) -> None:
        backoff.extend(now_us, RESEND_US)
        insort(self._singles, _Singles(backoff, ids), key=_DUE_US)

    def _may_be_in_transit(self, now_us: int) -> bool:
        return now_us < self._progress_us + self._route.transit_us

    @property
    def _hold_us(self) -> int:
        """The time before which no backoff ends. A refused transaction need not wait."""
        if self._route.is_local:  # the timer of a backlog resends everything
            return self._backlog_us if self._backlog_us < NEVER_US else 0
        if self._is_refused:
            return 0
        return self._progress_us + self._route.transit_us
