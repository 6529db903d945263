"""Finds the rows of a statement that have a date and an amount, but may be balances.

There are two kinds of evidence: a label that mentions a balance, and an amount that follows from
the other rows. In the first or the last row, each kind causes a warning, and both together cause a
question. A label that is nothing but the name of a balance causes a question in any row.
"""

from __future__ import annotations

from collections import deque
from decimal import Decimal
from itertools import combinations
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.balance_labels import (
    is_balance_label,
    mentions_balance,
    mentions_payment,
)
from bitnexus.cluster.bookkeeping.imports.balances import exact_sum, rounded
from bitnexus.cluster.bookkeeping.imports.errors import Doubt
from bitnexus.node.protocol.amounts import EXACT

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.cluster.bookkeeping.imports.balances import Period

_MAX_STATED: Final = 40
_MAX_DOUBTS: Final = 100
_SHOWN_CHARACTERS: Final = 60
_FOLLOWS: Final = "the amount follows from the other rows"


class Line(NamedTuple):
    """A valid row with an amount other than zero."""

    row: int
    day: str
    amount: Decimal
    texts: list[str]
    """The cells that can hold a label, in column order."""
    has_balance: bool
    """Whether the row has a running balance."""
    is_kept: bool
    """Whether `--keep-rows` declares the row a transaction."""


class BalanceRows:
    """Examines the rows of one account in file order, in constant memory."""

    def __init__(self) -> None:
        self._head: list[Line] = []
        self._tail: deque[Line] = deque(maxlen=2)
        self._count = 0
        self._total = Decimal(0)
        self._stated: deque[tuple[int, Decimal]] = deque(maxlen=_MAX_STATED)
        """The rows and the values of the possible balances that are not read as transactions."""
        self._named: list[tuple[Line, str]] = []
        """The rows whose labels are the names of balances. They do not count as payments."""
        self._mention: tuple[Line, str, Decimal] | None = None
        """The latest row that mentions a balance, its label, and the total up to that row."""
        self._chained: dict[int, tuple[Line, str]] = {}
        """The rows that mention a balance, and differ from such a row by the amounts between."""

    def add_stated(self, row: int, values: Sequence[Decimal]) -> None:
        """Add the numbers of a skipped row. A zero counts only if the row has no other number."""
        self._stated.extend((row, one) for one in list(filter(None, values)) or values[:1])

    def add(self, line: Line) -> None:
        """Add the next row."""
        if not line.is_kept and mentions_balance(" ".join(line.texts)):
            if name := next(filter(is_balance_label, line.texts), None):
                if len(self._named) < _MAX_DOUBTS:
                    self._named.append((line, name))
                self.add_stated(line.row, [line.amount])
                return
            if label := _label(line, self._tail[-1] if self._tail else None):
                self._add_mention(line, label)
        self._count += 1
        self._total = EXACT.add(self._total, line.amount)
        self._tail.append(line)
        if len(self._head) < len(("first", "second")):
            self._head.append(line)

    def doubts(self, period: Period | None, direction: int) -> list[Doubt]:
        """Return the rows that may be balances, in file order.

        `period` has the opening and the closing balance if a running balance confirms the amounts.
        `direction` is the row order that the running balance shows, as in `BalanceCheck`.
        """
        named = {line.row: line.amount for line, _ in self._named}
        skipped = [one for one in self._stated if one[0] not in named]
        if _has_both_balances(skipped, exact_sum([self._total, *named.values()])):
            return []  # All rows are needed to lead from one balance to the other.
        found = {one.row: one for one in self._ends(period, direction)}
        for line, label in (*self._named, *self._chained.values()):
            if not (period and line.has_balance) or _opens_account(line, period):
                cause = _mention_text(label)
                if line.row in self._chained:
                    cause += f" and {_FOLLOWS}"
                found[line.row] = _doubt(line.row, cause, is_question=True)
        return sorted(found.values())

    def _add_mention(self, line: Line, label: str) -> None:
        """Compare a row with the previous row that mentions a balance, as daily balances do."""
        if self._mention is not None and len(self._chained) < _MAX_DOUBTS:
            previous, previous_label, total = self._mention
            between = EXACT.subtract(self._total, total)
            if between and _same_size(EXACT.subtract(line.amount, previous.amount), between):
                self._chained[previous.row] = previous, previous_label
                self._chained[line.row] = line, label
        self._mention = line, label, EXACT.add(self._total, line.amount)

    def _ends(self, period: Period | None, direction: int) -> Iterator[Doubt]:
        """Examine the oldest and the newest row."""
        if not self._head:
            return
        ends = [self._head[0], self._tail[-1]]
        neighbors = [self._head[-1], self._tail[0]]
        if ends[0].day > ends[1].day or (ends[0].day == ends[1].day and direction < 0):
            ends.reverse()
            neighbors.reverse()
        oldest, newest = ends
        following = _by_balance(oldest, newest, period) if period else self._by_sum(oldest, newest)
        for line, neighbor in zip(ends, neighbors, strict=True):
            label = _label(line, neighbor if self._count > 1 else None)
            follows = line in following
            if line.is_kept or (period and line.has_balance and not follows):
                continue
            if label and follows:
                yield _doubt(line.row, f"{_mention_text(label)} and {_FOLLOWS}", is_question=True)
            elif label or follows:
                cause = _mention_text(label) if label else _FOLLOWS
                yield _doubt(line.row, cause, is_question=False)

    def _by_sum(self, oldest: Line, newest: Line) -> list[Line]:
        """Return the ends that the other rows connect with another balance.

        Signs are ignored, because a balance can be a debt, or can be in the opposite column.
        """
        total = self._total
        if self._count == 1 or _has_both_balances(self._stated, total):
            return []
        found = [
            line
            for line, other in ((oldest, newest), (newest, oldest))
            if any(self._leads_to(line, other, *stated) for stated in self._stated)
        ]
        between = exact_sum([total, oldest.amount.copy_negate(), newest.amount.copy_negate()])
        has_evidence = self._count > len(self._head) or (
            _label(oldest, newest) and _label(newest, oldest)
        )
        if not has_evidence or not _connects(oldest.amount, between, newest.amount):
            return found
        if not total and _is_payment(newest):  # A payout empties an account.
            return [*found, oldest] if _label(oldest, None) else found
        return found if newest.is_kept else [*found, oldest, newest]

    def _leads_to(self, line: Line, other_end: Line, row: int, stated: Decimal) -> bool:
        """Return whether the other rows connect an end with the balance of a skipped row."""
        if not _same_size(self._total, stated):
            return _connects(line.amount, EXACT.subtract(self._total, line.amount), stated)
        # Every row fits this equation, and the account may simply start or end empty.
        is_opposite = abs(row - other_end.row) < abs(row - line.row)
        is_opening = stated == self._total and line.day < other_end.day
        return (is_opposite or is_opening) and not _is_payment(line)


def _has_both_balances(stated: Sequence[tuple[int, Decimal]], total: Decimal) -> bool:
    """Return whether a total leads from the number in one row to the number in another."""
    pairs = combinations(stated, 2)
    return bool(total) and any(
        row != other_row and _connects(start, total, end)
        for (row, start), (other_row, end) in pairs
    )


def _by_balance(oldest: Line, newest: Line, period: Period) -> list[Line]:
    """Return the ends whose amounts equal the running balance of the adjacent rows."""
    found = []
    if _opens_account(oldest, period) and not _is_payment(oldest):
        found.append(oldest)
    before = EXACT.subtract(period.closing, newest.amount)
    if not newest.has_balance and _same_size(before, newest.amount):
        found.append(newest)
    return found


def _opens_account(line: Line, period: Period) -> bool:
    """Return whether the balance after a row is the row's amount, if the row is the oldest."""
    return _same_size(EXACT.add(period.opening, line.amount), line.amount)


def _connects(start: Decimal, change: Decimal, end: Decimal) -> bool:
    return any(_same_size(EXACT.add(one, change), end) for one in (start, start.copy_negate()))


def _same_size(first: Decimal, second: Decimal) -> bool:
    return rounded(first.copy_abs()) == rounded(second.copy_abs())


def _label(line: Line, neighbor: Line | None) -> str | None:
    """Return a cell that mentions a balance. A cell that the adjacent row repeats is no label."""
    repeated = neighbor.texts if neighbor else ()
    own = (text for text in line.texts if text not in repeated and not mentions_payment(text))
    return next(filter(mentions_balance, own), None)


def _is_payment(line: Line) -> bool:
    return any(map(mentions_payment, line.texts))


def _mention_text(label: str) -> str:
    return f"{label.strip()[:_SHOWN_CHARACTERS]!r} mentions a balance"


def _doubt(row: int, cause: str, *, is_question: bool) -> Doubt:
    advice = f"Pass `--skip-rows {row}`, or `--keep-rows {row}` if the row is a transaction"
    return Doubt(row, f"{cause}, so the row may be a balance. {advice}", is_question)
