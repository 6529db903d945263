"""Finds the rows of a statement that have a date and an amount, but may be balances.

There are two kinds of evidence: the label, and the equation `opening + payments = closing`. Either
kind causes a question. A new account's first deposit and a payout that empties the account also
satisfy the equation, with a balance of zero, so they cause a question only by their labels.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from decimal import Decimal
from itertools import combinations, permutations, product
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.balance_labels import (
    Label,
    are_paired,
    mentions_balance,
    names_payment,
)
from bitnexus.cluster.bookkeeping.imports.balances import Period, exact_sum, rounded
from bitnexus.cluster.bookkeeping.imports.errors import RowFinding
from bitnexus.node.protocol.amounts import EXACT

MIN_SUMMED_ROWS: Final = 3
"""The fewest rows that a total can sum. With fewer, a match is often chance, as in 10, 20, 30."""
_MAX_STATED: Final = 40
_MAX_LABELED: Final = 400
_SHOWN_CHARACTERS: Final = 60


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


class BalanceRows:
    """Examines the rows of one account in file order, in bounded memory."""

    def __init__(self) -> None:
        self._ends: list[AmountRow] = []
        """The first and the last row."""
        self._by_date: list[AmountRow] = []
        """The oldest and the newest row, which need not be the first and the last."""
        self._total = Decimal(0)
        self._stated: deque[tuple[int, Decimal]] = deque(maxlen=_MAX_STATED)
        """The row and the value of each possible balance that is not read as a transaction."""
        self._stated_texts: deque[str] = deque(maxlen=_MAX_STATED)
        """The memos of those rows, unless they have a known word for a balance."""
        self._labeled: list[AmountRow] = []
        self._unlabeled_total = Decimal(0)
        self._unlabeled_count = 0
        self._last_unlabeled: AmountRow | None = None

    def add_stated(self, row: int, values: Sequence[Decimal], text: str) -> None:
        """Add the numbers of a skipped row, without the zero that fills an unused column."""
        self._stated.extend((row, value) for value in list(filter(None, values)) or values[:1])
        if not mentions_balance(text):
            self._stated_texts.append(text)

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
        elif len(self._labeled) < _MAX_LABELED:
            self._labeled.append(row)

    def findings(self, period: Period | None, direction: int) -> list[RowFinding]:
        """Return a question for each row that may be a balance.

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
        matches = self._by_balance(period, direction) if period else self._by_sums()
        following = {row for row in matches if not row.is_kept and (row.label or not confirming)}
        labeled = {
            row for row in self._labeled if row in following or not (period and row.has_balance)
        }
        rows = labeled or following  # Among labeled balances, a payment can follow by chance.
        listed = ",".join(str(row.row) for row in sorted(rows))
        advice = f"Pass `--skip-rows {listed}`, or list the transactions in `--keep-rows`"
        return [RowFinding(row.row, f"{_cause(row, following)}. {advice}") for row in sorted(rows)]

    def _by_balance(self, period: Period, direction: int) -> Iterator[AmountRow]:
        """Yield the ends whose amounts equal the running balance of the adjacent rows."""
        oldest, newest = sorted(self._ends, key=lambda row: (row.day, row.row * direction))
        is_unconfirmed = oldest.label or not oldest.has_balance
        if is_unconfirmed and _same_size(EXACT.add(period.opening, oldest.amount), oldest.amount):
            yield oldest
        before = EXACT.subtract(period.closing, newest.amount)
        if not newest.has_balance and _same_size(before, newest.amount):
            yield newest

    def _by_sums(self) -> Iterator[AmountRow]:
        """Yield the rows that are the opening or the closing balance of the other rows."""
        unlabeled = self._unlabeled_total
        last = self._last_unlabeled
        is_long = self._unlabeled_count > MIN_SUMMED_ROWS
        if last and is_long and EXACT.subtract(unlabeled, last.amount) == last.amount:
            yield last
            if last not in self._ends:  # A total precedes the closing balance.
                unlabeled = last.amount
        terms = [row for row in self._labeled if row.label >= Label.TERM]
        candidates = {*self._ends, *terms[:2], *terms[-2:]}
        if {row.day for row in self._ends} != {row.day for row in self._by_date}:
            candidates.update(self._by_date)
        for opening, closing in permutations(candidates, 2):
            is_labeled = opening.label or closing.label or are_paired(opening.text, closing.text)
            is_plausible = is_long or is_labeled
            if is_plausible and opening.day <= (closing if opening.label else self._by_date[0]).day:
                for payments in self._payments(unlabeled, opening, closing):
                    yield from self._as_pair(opening, payments, closing)
        for row, (_, stated) in product(candidates, self._stated):
            for payments in filter(None, self._payments(unlabeled, row)):
                if self._follows_stated(row, payments, stated):
                    yield row

    def _payments(self, unlabeled: Decimal, *balances: AmountRow) -> set[Decimal]:
        """Return the sum of the other rows, with and without the rows that have a label."""
        return {
            EXACT.subtract(self._total, exact_sum(row.amount for row in balances)),
            EXACT.subtract(unlabeled, exact_sum(row.amount for row in balances if not row.label)),
        }

    def _as_pair(
        self, opening: AmountRow, payments: Decimal, closing: AmountRow
    ) -> Iterator[AmountRow]:
        if closing.is_kept or not payments or not _closes(opening.amount, payments, closing):
            return
        yield closing
        if self._total or opening.label:  # Otherwise the last row empties the account.
            yield opening

    def _follows_stated(self, row: AmountRow, payments: Decimal, stated: Decimal) -> bool:
        other_end = max(self._ends, key=lambda end: abs(end.row - row.row))
        if _same_size(self._total, stated):  # From a balance of zero, every row would follow.
            is_paired = any(are_paired(row.text, text) for text in self._stated_texts)
            return is_paired and row.day < other_end.day
        if row.day < other_end.day:
            return _connects(row.amount, payments, stated)
        return any(_closes(value, payments, row) for value in (stated, stated.copy_negate()))


def _closes(opening: Decimal, payments: Decimal, row: AmountRow) -> bool:
    """Return whether a row has the closing balance, and is not a payout of that balance."""
    closing = EXACT.add(opening, payments)
    is_exact = rounded(closing) == rounded(row.amount)
    return is_exact or (_same_size(closing, row.amount) and not names_payment(row.text))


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
