"""Finds the rows of a statement that have a date and an amount, but may be balances.

There are two kinds of evidence: the label, and the equation `opening + payments = closing`. Either
kind causes a warning. A question needs evidence that an ordinary payment does not give. A first
deposit and a payment that empties the account also satisfy the equation, with a balance of zero.
"""

from __future__ import annotations

import re
from collections import deque
from decimal import Decimal
from itertools import combinations, pairwise, permutations, product
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.balance_labels import Label
from bitnexus.cluster.bookkeeping.imports.balances import exact_sum, rounded
from bitnexus.cluster.bookkeeping.imports.errors import RowFinding
from bitnexus.node.protocol.amounts import EXACT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from bitnexus.cluster.bookkeeping.imports.balances import Period

MIN_SUMMED_ROWS: Final = 3
"""The fewest rows that a total can sum. With fewer, a match is often chance, as in 10, 20, 30."""
_MIN_STEPS: Final = 2
"""One equality among round amounts is often chance."""
_MAX_STATED: Final = 40
_MAX_LABELED: Final = 400
_SHOWN_ROWS: Final = 20
_SHOWN_CHARACTERS: Final = 60
_PAYOUT: Final = re.compile(r"transfer|payout|sweep", re.IGNORECASE)


class AmountRow(NamedTuple):
    """A valid row with an amount other than zero."""

    row: int
    day: str
    amount: Decimal
    text: str
    """The cell with the strongest label, or else the memo."""
    label: Label
    has_balance: bool
    """Whether the row has a running balance."""
    is_kept: bool
    """Whether `--keep-rows` declares the row a transaction."""


class _Match(NamedTuple):
    """A row whose amount follows from the other rows."""

    row: AmountRow
    is_unusual: bool = False
    """Whether a payment could give the equality only by chance."""


class BalanceRows:
    """Examines the rows of one account in file order, in bounded memory."""

    def __init__(self, header_row: int) -> None:
        self._header_row = header_row
        self._ends: list[AmountRow] = []
        """The first and the last row."""
        self._by_date: list[AmountRow] = []
        """The oldest and the newest row, which need not be the first and the last."""
        self._total = Decimal(0)
        self._stated: deque[tuple[int, Decimal]] = deque(maxlen=_MAX_STATED)
        """The row and the value of each possible balance that is not read as a transaction."""
        self._labeled: dict[AmountRow, Decimal] = {}
        """The rows with a label, each with the sum of the unlabeled rows before it."""
        self._capacity = dict.fromkeys(Label, _MAX_LABELED)
        self._unlabeled_total = Decimal(0)
        self._unlabeled_count = 0
        self._last_unlabeled: AmountRow | None = None

    def add_stated(self, row: int, values: Sequence[Decimal]) -> None:
        """Add the numbers of a skipped row, without the zero that fills an unused column."""
        self._stated.extend((row, value) for value in list(filter(None, values)) or values[:1])

    def add(self, row: AmountRow) -> None:
        """Add the next row."""
        self._ends = [self._ends[0] if self._ends else row, row]
        oldest, newest = self._by_date or (row, row)
        self._by_date = [
            row if row.day < oldest.day else oldest,
            row if row.day > newest.day else newest,
        ]
        self._total = EXACT.add(self._total, row.amount)
        if not row.label:
            self._unlabeled_total = EXACT.add(self._unlabeled_total, row.amount)
            self._unlabeled_count += 1
            self._last_unlabeled = row
        elif self._capacity[row.label]:
            self._capacity[row.label] -= 1
            self._labeled[row] = self._unlabeled_total

    def findings(self, period: Period | None, direction: int) -> list[RowFinding]:
        """Return a question for each likely balance, and warnings about the possible balances.

        `period` has the opening and the closing balance if a running balance confirms the amounts.
        `direction` is the row order that the running balance shows, as in `BalanceCheck`.
        """
        confirming = [
            (start, end)
            for (row, start), (other_row, end) in combinations(self._stated, 2)
            if row != other_row and self._total and _connects(start, self._total, end)
        ]
        # From a balance of zero, the rows also add up if one of them is the opening balance.
        if not self._ends or any(map(all, confirming)):
            return []
        matches = list(self._by_balance(period, direction) if period else self._by_sums())
        following = {row for row, _ in matches if not row.is_kept and (row.label or not confirming)}
        rows = following | {row for row in self._labeled if not (period and row.has_balance)}
        asked = {row for row in rows if row.label == Label.NAME} | {
            row
            for row, is_unusual in matches
            if row.label >= (Label.MENTION if is_unusual else Label.TERM)
        }
        listed = _row_list(asked)
        advice = f"Pass `--skip-rows {listed}`, or list the transactions in `--keep-rows`"
        found = [
            RowFinding(row.row, f"{_cause(row, following)}. {advice}", is_question=True)
            for row in asked
        ]
        groups = [[row] for row in following - asked] + [sorted(rows - following - asked)]
        return sorted(found + [_warning(group, following) for group in groups if group])

    def _by_balance(self, period: Period, direction: int) -> Iterator[_Match]:
        """Yield the ends whose amounts equal the running balance of the adjacent rows."""
        oldest, newest = sorted(self._ends, key=lambda row: (row.day, row.row * direction))
        if _same_size(EXACT.add(period.opening, oldest.amount), oldest.amount):
            yield _Match(oldest)
        before = EXACT.subtract(period.closing, newest.amount)
        if not newest.has_balance and _same_size(before, newest.amount):
            yield _Match(newest, is_unusual=before == newest.amount)

    def _by_sums(self) -> Iterator[_Match]:
        """Yield the rows that are the opening or the closing balance of the other rows."""
        unlabeled = self._unlabeled_total
        last = self._last_unlabeled
        is_long = self._unlabeled_count > MIN_SUMMED_ROWS
        if last and is_long and EXACT.subtract(unlabeled, last.amount) == last.amount:
            yield _Match(last)
            if last not in self._ends:  # A total precedes the closing balance.
                unlabeled = last.amount
        terms = [row for row in self._labeled if row.label >= Label.TERM]
        candidates = {*self._ends, *terms[:2], *terms[-2:]}
        if {row.day for row in self._ends} != {row.day for row in self._by_date}:
            candidates.update(self._by_date)
        for opening, closing in permutations(candidates, 2):
            if opening.day <= (closing if opening.label else self._by_date[0]).day:
                for payments in self._payments(unlabeled, opening, closing):
                    yield from self._as_pair(opening, payments, closing)
        for row, (stated_row, stated) in product(candidates, self._stated):
            for payments in filter(None, self._payments(unlabeled, row)):
                yield from self._with_stated(row, payments, stated_row, stated)
        if self._are_periodic():
            yield from (_Match(row, is_unusual=True) for row in self._labeled)

    def _payments(self, unlabeled: Decimal, *balances: AmountRow) -> set[Decimal]:
        """Return the sum of the other rows, with and without the rows that have a label."""
        return {
            EXACT.subtract(self._total, exact_sum(row.amount for row in balances)),
            EXACT.subtract(unlabeled, exact_sum(row.amount for row in balances if not row.label)),
        }

    def _as_pair(
        self, opening: AmountRow, payments: Decimal, closing: AmountRow
    ) -> Iterator[_Match]:
        is_plausible = payments or min(opening.label, closing.label) >= Label.TERM
        if (
            is_plausible
            and not closing.is_kept
            and _connects(opening.amount, payments, closing.amount)
        ):
            is_exact = rounded(EXACT.add(opening.amount, payments)) == rounded(closing.amount)
            is_unusual = is_exact and bool(opening.label and closing.label)
            if is_exact or not _is_payout(closing):
                yield _Match(closing, is_unusual)
            if self._total or opening.label:  # Otherwise the last row empties the account.
                yield _Match(opening, is_unusual)

    def _with_stated(
        self, row: AmountRow, payments: Decimal, stated_row: int, stated: Decimal
    ) -> Iterator[_Match]:
        if not _connects(row.amount, payments, stated):
            return
        other_end = max(self._ends, key=lambda end: abs(end.row - row.row))
        if _same_size(self._total, stated):
            # Every row satisfies this equation, so only the far end can be the other balance.
            is_far = abs(stated_row - other_end.row) < abs(stated_row - row.row)
            is_closing_title = stated_row < self._header_row and stated == self._total
            if row.day > other_end.day if is_closing_title else not is_far:
                return
        if row.day < other_end.day:
            yield _Match(row)
        elif rounded(EXACT.add(stated, payments)) == rounded(row.amount):
            yield _Match(row, is_unusual=True)
        elif not _is_payout(row):
            yield _Match(row)

    def _are_periodic(self) -> bool:
        """Return whether all labeled rows differ by the rows between them, as daily balances do."""
        steps = [
            (EXACT.subtract(later.amount, earlier.amount), EXACT.subtract(after, before))
            for (earlier, before), (later, after) in pairwise(self._labeled.items())
        ]
        return sum(bool(payments) for _, payments in steps) >= _MIN_STEPS and any(
            all(rounded(change) == rounded(payments * sign) for change, payments in steps)
            for sign in (1, -1)
        )


def _is_payout(row: AmountRow) -> bool:
    return not row.label and _PAYOUT.search(row.text) is not None


def _connects(start: Decimal, change: Decimal, end: Decimal) -> bool:
    """Return whether start + change = end. A debt can have either sign, so both signs count."""
    return any(_same_size(EXACT.add(value, change), end) for value in (start, start.copy_negate()))


def _same_size(first: Decimal, second: Decimal) -> bool:
    return rounded(first.copy_abs()) == rounded(second.copy_abs())


def _cause(row: AmountRow, following: set[AmountRow]) -> str:
    causes = [f"{row.text.strip()[:_SHOWN_CHARACTERS]!r} mentions a balance"] if row.label else []
    if row in following:
        causes.append("the amount follows from the other rows")
    return f"{' and '.join(causes)}, so the row may be a balance"


def _warning(rows: list[AmountRow], following: set[AmountRow]) -> RowFinding:
    """Return one warning for rows with the same cause. It quotes the strongest label."""
    rows = sorted(rows, key=lambda row: -row.label)
    first, *others = rows
    text = _cause(first, following)
    if others:
        more = " and more" if len(others) > _SHOWN_ROWS else ""
        text += f". Other rows mention a balance too: {_row_list(others[:_SHOWN_ROWS])}{more}"
    advice = (
        f"If it is a balance, pass `--skip-rows {first.row}`, after an `--undo` if the file is "
        "already imported. `--keep-rows` removes this warning"
    )
    return RowFinding(first.row, f"{text}. {advice}", is_question=False)


def _row_list(rows: Iterable[AmountRow]) -> str:
    return ",".join(str(row.row) for row in sorted(rows))
