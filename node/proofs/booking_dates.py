"""Computes a statement by booking date from an account's whole, verified history.

Any later entry can carry an earlier booking date, so only the whole history shows that a period is
complete. `node/web/booking_dates.js` applies the same rules.
"""

import re
from collections import Counter
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from bitnexus.consensus.accounts.held_amounts import held_change
from bitnexus.consensus.accounts.operations import FollowUp, Movement
from bitnexus.consensus.accounts.results import AccountState, PeriodLock
from bitnexus.consensus.block import Block
from bitnexus.consensus.decisions import ACCEPTED
from bitnexus.node.proofs.anchor import Anchor
from bitnexus.node.proofs.date_warnings import day_of
from bitnexus.node.proofs.decisions import Disclosed, check_disclosure
from bitnexus.node.proofs.errors import ProofError
from bitnexus.node.proofs.shapes import DAY_PATTERN, BookingPeriod, LockBlock

_DAY: Final = re.compile(DAY_PATTERN)
_LAST_DAY: Final = "9999-99-99"


@dataclass(frozen=True, slots=True)
class ProvedLock:
    """A period lock that a block recorded. The proof cannot show that it is still in force."""

    through: str
    index: int
    position: int
    timestamp_us: int


class Booked(NamedTuple):
    """An entry that changes the balance or the held amount. The tuples sort in booking order."""

    date: str
    version: int
    hold_id: bytes
    held_change: int
    state: AccountState


class BookingOrder:
    """Collects the entries of a period, and sums the entries that are booked before it."""

    def __init__(
        self, period: BookingPeriod, first_lock: ProvedLock | None, *, balance_only: bool
    ) -> None:
        self._first = "~" if balance_only else period.from_date or ""
        self._last = period.to_date or _LAST_DAY
        start = self._last if balance_only else self._first
        self._first_lock = first_lock if first_lock and start <= first_lock.through else None
        self.overridden_lock: ProvedLock | None = None
        """`first_lock`, if it reaches the period and a later entry has a date that it locked."""
        self.lowest = self.highest = self.highest_held = 0
        """The range of the recorded balances, and the highest recorded held amount."""
        self._recorded_held = self._recorded_closing = 0
        self._opening_balance = 0
        self._opening_holds: Counter[bytes] = Counter()
        self._within: list[Booked] = []

    def add(
        self, field: str, disclosed: Disclosed, date: str | None, block: Block, position: int
    ) -> bool:
        """Add the next version, and return True if it is in the period. Raises ProofError."""
        state, operation = disclosed.state, disclosed.operation
        assert state is not None, "an entry discloses its state"
        self.lowest, self.highest = (
            min(self.lowest, state.balance),
            max(self.highest, state.balance),
        )
        self.highest_held = max(self.highest_held, state.held)
        if day_of(block.timestamp_us) <= self._last:
            self._recorded_closing = state.balance
        change, self._recorded_held = state.held - self._recorded_held, state.held
        if not (state.amount or change):
            return False
        if operation is None or date is None or not _DAY.fullmatch(date):
            raise ProofError(field, f"version {state.version} does not disclose its booking date")
        if date > self._last:
            return False
        lock = self._first_lock
        if lock and date <= lock.through and (block.index, position) > (lock.index, lock.position):
            self.overridden_lock = lock
        terms = operation.terms
        hold_id = terms.original if isinstance(terms, FollowUp) else operation.id
        if date >= self._first:
            self._within.append(Booked(date, state.version, hold_id, change, state))
            return True
        self._opening_balance += state.amount
        if change:
            self._opening_holds[hold_id] += change
        return False

    def states(self, newest: AccountState) -> list[AccountState]:
        """Return the opening state, the state after each entry, and the closing state.

        Their balances and held amounts are those of the booking order.
        """
        totals, balance = self._opening_holds.copy(), self._opening_balance
        held = (+totals).total()
        states = [replace(newest, amount=0, balance=balance, held=held)]
        for _, _, hold_id, change, state in sorted(self._within):
            held += held_change(totals[hold_id], change)
            totals[hold_id] += change
            balance += state.amount
            states.append(replace(state, balance=balance, held=held))
        return [*states, replace(newest, amount=0, balance=balance, held=held)]

    def recorded_closing_balance(self, through_us: int) -> int | None:
        """Return the actual balance at the period's end, if the period ended by `through_us`."""
        return self._recorded_closing if day_of(through_us) > self._last else None


def booking_date(disclosed: Disclosed, timestamp_us: int) -> str | None:
    """Return the booking date of a disclosed transfer or follow-up, and otherwise None."""
    terms = disclosed.operation and disclosed.operation.terms
    if not isinstance(terms, Movement):
        return None
    return day_of(timestamp_us) if terms.date is None else terms.date


def lock_warning(lock: ProvedLock | None, last: str | None, *, is_attested: bool) -> dict[str, str]:
    """Warn that entries changed a period after `lock`. Only members can attest that it is first."""
    if lock is None:
        return {}
    dates = "The period" if last and last <= lock.through else f"The period up to {lock.through}"
    when = "on" if is_attested else "no later than"
    return {
        "changed_after_lock": f"{dates} was first closed {when} {day_of(lock.timestamp_us)} (UTC). "
        f"Block {lock.index} locked it, but it was reopened, and later entries changed it. An "
        "adjustment is a legitimate cause."
    }


def check_lock(field: str, given: LockBlock, anchor: Anchor) -> ProvedLock:
    """Check that a block of the chain has recorded a period lock. Raises ProofError."""
    block = anchor.check_block(field, given)
    disclosed = check_disclosure(f"{field}.decision", given.decision, block)
    through = next((one.through for one in disclosed.results if isinstance(one, PeriodLock)), None)
    if disclosed.verdict != ACCEPTED or through is None or not _DAY.fullmatch(through):
        raise ProofError(field, "is not an accepted period lock")
    return ProvedLock(through, block.index, given.decision.position, block.timestamp_us)
