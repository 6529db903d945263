"""Checks the entries of a short statement proof against the figures that members have signed.

`node/web/short_period.js` applies the same rules in the same order.
"""

from collections import deque
from operator import attrgetter
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from bitnexus.consensus.accounts.results import AccountState
from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.members import Member
from bitnexus.node.proofs.anchor import Anchor, read_note
from bitnexus.node.proofs.booking_dates import ProvedLock, booking_date
from bitnexus.node.proofs.decisions import Disclosed
from bitnexus.node.proofs.errors import ProofError
from bitnexus.node.proofs.period_note import period_text
from bitnexus.node.proofs.shapes import BookingPeriod, PeriodRow, PeriodSummary, StatementPage

_shared_figures: Final = attrgetter(
    *("timestamp_us", "currency", "decimals", "recorded_balance"),
    *("opening_balance", "opening_held", "closing_balance", "closing_held"),
)


class ShortPeriod:
    """Follows a period from its opening to its closing balance. Every method raises ProofError."""

    def __init__(
        self,
        period: BookingPeriod,
        first: PeriodSummary,
        lock: ProvedLock | None,
        first_lock: ProvedLock | None,
    ) -> None:
        self.summary = first
        self.has_entries = False
        self.attesters: tuple[Member, ...] = ()
        """The signers of the note that has the fewest signatures."""
        self._balance, self._held = int(first.opening_balance), int(first.opening_held)
        self.dated_range, self.recorded_range = (self._balance, self._balance), (0, 0)
        self.highest_dated_held, self.highest_held = self._held, 0
        self._period, self._lock = period, lock
        self._first_place = (first_lock.index, first_lock.position) if first_lock else None
        self._rows: deque[PeriodRow] = deque()
        self._last = "", 0

    def start_page(self, page: StatementPage, anchor: Anchor) -> None:
        """Check a page's note, and that the page directly follows the previous page."""
        summary, lock = page.summary, self._lock
        assert summary is not UNSET
        place = (lock.index, lock.position) if lock else None
        signed = read_note("summary.note", summary.note)
        expected = period_text(
            anchor.cluster_id,
            anchor.signed.head,
            summary,
            account=page.account,
            balance_only=page.balance_only,
            dates=(self._period.from_date, self._period.to_date, place, self._first_place),
            last_change=anchor.roster.latest_index,
        )
        if signed.text != expected:
            raise ProofError("summary.note", "does not match the members, period, lock or figures")
        signers = anchor.signers("summary.note", signed)
        follows = summary.after is not None and summary.after == self.summary.next
        if not (follows if self.attesters else summary.after is None):
            raise ProofError("summary.after", "a page is missing, repeated or out of order")
        if _shared_figures(summary) != _shared_figures(self.summary):
            raise ProofError("summary", "differs from the previous page")
        count = sum(len(block.entries) for block in page.blocks)
        if count != len(summary.rows) or (count and page.balance_only):
            raise ProofError("blocks", "does not contain exactly the entries that the note lists")
        self.summary, self._rows = summary, deque(summary.rows)
        self.attesters = min(self.attesters or signers, signers, key=len)
        self.recorded_range = _range(
            *self.recorded_range, int(summary.lowest), int(summary.highest)
        )
        self.highest_held = max(self.highest_held, int(summary.highest_held))

    def add(
        self, field: str, disclosed: Disclosed, block: Block, position: int
    ) -> tuple[AccountState, str]:
        """Check the page's next entry. Return its state in booking order, and its booking date."""
        state, row, summary, lock = disclosed.state, self._rows.popleft(), self.summary, self._lock
        assert state is not None, "an entry discloses its state"
        if (
            (state.version, state.currency, state.decimals)
            != (row.version, summary.currency, summary.decimals)
            or block.timestamp_us > summary.timestamp_us
            or (disclosed.operation and booking_date(disclosed, block.timestamp_us) != row.date)
        ):
            raise ProofError(field, f"version {state.version} contradicts the signed note")
        is_within = (self._period.from_date or "") <= row.date <= (self._period.to_date or row.date)
        if not is_within or (row.date, row.version) <= self._last:
            raise ProofError(field, f"version {row.version} is outside the period or out of order")
        if (
            lock
            and row.date <= lock.through
            and (block.index, position) > (lock.index, lock.position)
        ):
            raise ProofError(field, f"version {row.version} shows that the lock was not in force")
        self._last = row.date, row.version
        self.has_entries = True
        self._balance, self._held = self._balance + state.amount, int(row.held)
        self.dated_range = _range(*self.dated_range, self._balance)
        self.highest_dated_held = max(self.highest_dated_held, self._held)
        return replace(state, balance=self._balance, held=self._held), row.date

    def finish(self) -> None:
        """Check that the last page was added, and that the entries lead to the closing amounts."""
        summary = self.summary
        if summary.next is not None:
            raise ProofError("summary.next", "the last page is missing, so the proof is incomplete")
        if (self._balance, self._held) != (int(summary.closing_balance), int(summary.closing_held)):
            raise ProofError("summary", "the entries do not lead to the closing amounts")


def _range(*values: int) -> tuple[int, int]:
    return min(values), max(values)
