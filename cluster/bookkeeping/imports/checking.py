"""The third step of reading a table: checks that its amounts lead from one balance to another.

The balances come from a running balance, from opening and closing rows, and from
`--closing-balance`. This module does not use the ledger. If the file has no opening balance,
`reconciliation` compares the closing balance with the account.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import NamedTuple

from bitnexus.cluster.bookkeeping.imports import arithmetic
from bitnexus.cluster.bookkeeping.imports.balances import (
    Movement,
    Period,
    check_running,
    rounded,
    total_of,
    turnover,
)
from bitnexus.cluster.bookkeeping.imports.dates import split_date
from bitnexus.cluster.bookkeeping.imports.errors import CellError, TableError
from bitnexus.cluster.bookkeeping.imports.explanations import explain_difference, explain_signs
from bitnexus.cluster.bookkeeping.imports.header import is_money
from bitnexus.cluster.bookkeeping.imports.layout import BALANCE_ROW, TEXT_ROW, TOTAL_ROW, Layout
from bitnexus.cluster.bookkeeping.imports.names import balance_side
from bitnexus.cluster.bookkeeping.imports.options import NO_COLUMN
from bitnexus.cluster.bookkeeping.imports.rows import NumberCell
from bitnexus.node.protocol.amounts import EXACT


class Balances(NamedTuple):
    """The result of the check."""

    periods: Sequence[Period] = ()
    """The possible opening and closing balances, the likeliest first."""
    direction: int = 0
    """The row order that the running balance shows, as in `BalanceCheck`."""
    is_running: bool = False
    has_opening: bool = False
    """False if the opening balance is only computed from the amounts."""
    has_closing: bool = False
    is_single_row: bool = False
    """Whether the only row has a running balance, and so determines the opening balance."""
    invalid_row: tuple[int, str] | None = None
    """The first row whose running balance contradicts the amounts, and the explanation."""
    is_unrelated: bool = False
    """Whether the column that has the name of a balance never changes by a row's amount."""
    mismatch: str | None = None
    """The explanation if the amounts do not lead to the closing balance."""

    @property
    def is_confirmed(self) -> bool:
        """Whether the amounts lead from one stated balance to another."""
        return self.has_opening and self.has_closing


class _Stated(NamedTuple):
    """The values of the rows that state the opening balance, or the closing balance."""

    certain: list[Decimal]
    """The values whose labels are unambiguous. The amounts must agree with one of these values."""
    possible: list[Decimal]
    """All values. A row such as `Balance` can confirm the amounts, but can mean another day."""


def check_balances(layout: Layout, movements: list[Movement]) -> Balances:
    """Check the valid rows of a table against its balances."""
    running = _check_running(layout, movements)
    if running.invalid_row or not layout.columns.is_statement:
        return running
    openings, closings = _stated_balances(layout, movements, running.direction)
    total = total_of(movements)
    ends = set(map(rounded, closings.possible))
    # Two rows such as `Balance as of ...` are the opening and the closing balance if they add up.
    starts = (value for value in closings.possible if value and total)
    openings.possible.extend(value for value in starts if rounded(EXACT.add(value, total)) in ends)
    if (text := layout.options.closing_balance) is not None:
        given = Decimal(text)
        if closings.certain and not _has_size(given, closings.certain):
            detail = f"the file closes with {closings.certain[-1]:f}, but --closing-balance is"
            return running._replace(mismatch=f"{detail} {given:f}.")
        closings = _Stated([given], [given])
    elif not running.is_running:  # In a T-account, the closing balance is on the opposite side.
        reached = (EXACT.add(value, total) for value in openings.possible if value)
        closings.possible.extend([end for end in reached if _has_size(end, closings.possible)])
    found = _check_ends(layout, movements, running, openings, closings)
    if found.mismatch or closings.possible or not layout.options.is_import:
        return found
    return found._replace(mismatch=_check_totals(layout, movements, found.periods))


def find_balance(layout: Layout, movements: list[Movement]) -> str | None:
    """Return the name of a column or a row that has a balance, even with `--balance none`."""
    if (at := layout.inference.balance_at) is not None:
        return f"column {layout.columns.names[at]!r}"
    total = total_of(movements)
    for row, _, label, values in _balance_rows(layout):
        is_named = label in {"opening", "closing"} or layout.reasons.get(row) == BALANCE_ROW
        if is_named and values and not _has_size(total, values):  # `--balance-rows` skips totals.
            return f"row {row}"
    return None


def _check_running(layout: Layout, movements: list[Movement]) -> Balances:
    if "balance" not in layout.columns.roles:
        return Balances()
    check = check_running(movements)
    if mismatch := check.mismatch:
        # A user column can name the account, or the counterparty of a single account.
        by_user = check_running(movements, is_per_user=True)
        if 0 < check.steps <= 2 * by_user.steps and not by_user.mismatch:
            return Balances(has_opening=by_user.related > 0, has_closing=True)
        row, detail = mismatch
        advice = " ".join(explain_signs(layout, movements, None)).removesuffix(".")
        if is_unrelated := not advice and check.is_unrelated and layout.options.balance is None:
            at = layout.columns.roles["balance"]
            detail = f"column {layout.columns.names[at]!r} never changes by the amount of a row"
            advice = f"If it is not a balance, pass `--ignore-columns {layout.columns.word(at)}`"
        advice = advice or "Check the amounts, their signs and missing rows"
        return Balances(invalid_row=(row, f"{detail}. {advice}"), is_unrelated=is_unrelated)
    if not (periods := check.periods):  # The file has several currencies, or no balance.
        return Balances(has_opening=check.related > 0, has_closing=check.related > 0)
    rows = [row for row in movements if row.amount or row.balance is not None]
    rows = rows[:: _order(movements, check.direction)]
    first = next(row for row in rows if row.balance is not None)
    return Balances(
        periods,
        check.direction,
        is_running=True,
        has_opening=check.related > 0 and first.day == rows[0].day,
        has_closing=rows[-1].balance is not None,
        is_single_row=len(rows) == 1,
    )


def _check_ends(
    layout: Layout, movements: list[Movement], found: Balances, openings: _Stated, closings: _Stated
) -> Balances:
    """Compare the rows, and their running balance if any, with the first and the last balance."""

    def mismatch(opening: Decimal, closing: Decimal) -> Balances:
        text = explain_difference(layout, movements, Period(opening, closing), "opening balance")
        return Balances(found.periods, found.direction, found.is_running, mismatch=text)

    if found.is_running:
        given = layout.options.closing_balance
        periods = [
            period
            for period in found.periods
            if _has_size(period.closing, closings.possible)
            if given is None or rounded(period.closing) == rounded(Decimal(given))
        ]
        if not periods and closings.certain:
            return mismatch(found.periods[0].opening, closings.certain[-1])
    else:
        total = total_of(movements)
        periods = [Period(EXACT.subtract(end, total), end) for end in closings.possible]
    if periods:
        found = found._replace(periods=periods, has_closing=True)
    starts = set(map(rounded, openings.possible))
    if opened := [period for period in found.periods if rounded(period.opening) in starts]:
        return found._replace(periods=opened, has_opening=bool(movements))
    is_debt = found.is_running and _has_size(found.periods[0].opening, openings.certain)
    if openings.certain and found.has_closing and not is_debt:
        return mismatch(openings.certain[0], found.periods[-1].closing)
    return found


def _check_totals(layout: Layout, rows: list[Movement], periods: Sequence[Period]) -> str | None:
    """Explain a total that no sum of the rows equals. Rows can be missing at either end."""
    is_whole = set(layout.reasons.values()) <= {BALANCE_ROW, TOTAL_ROW, TEXT_ROW}
    totals = [
        (row, cells)
        for row, cells in layout.summaries
        if layout.reasons[row] == TOTAL_ROW and not balance_side(cells)
    ]
    has_subtotals = bool(rows) and any(row < rows[-1].row for row, _ in totals)
    if not (rows and is_whole) or has_subtotals or "fee" in layout.columns.roles:
        return None
    net, sides = total_of(rows), turnover(rows)
    # In a T-account, each side includes a balance, and both sides are equal.
    starts = [Decimal(0), *(balance.copy_abs() for period in periods for balance in period)]
    sums = [EXACT.add(side, start) for side in (0, *sides) for start in starts]
    for row, cells in totals:
        with suppress(CellError, TableError):
            stated = layout.money.in_major_units(layout.money.read(cells).value, rows[0].currency)
            if not _has_size(stated, [net, EXACT.add(*sides), *sums]):
                return (
                    f"row {row} has a total of {stated:f}, but the rows have {sides[0]:f} in and "
                    f"{sides[1]:f} out, which gives {net:f}. Download the file again. If it is "
                    "complete, pass the bank's balance as `--closing-balance AMOUNT`."
                )
    return None


def _stated_balances(
    layout: Layout, movements: list[Movement], direction: int
) -> tuple[_Stated, _Stated]:
    """Return the opening and the closing balances. Balances between the payments are omitted."""
    stated = {"opening": _Stated([], []), "closing": _Stated([], [])}
    rows = () if layout.options.balance == NO_COLUMN else _balance_rows(layout)
    order = _order(movements, direction)
    days = sorted({row.day for row in movements if row.day}) or [""]
    for row, cells, labeled, values in rows:
        day = None
        with suppress(CellError, TableError):
            day, _ = layout.dates.read(layout.columns.value("date", cells))
        if day and not days[0] <= day <= days[-1]:
            side = "opening" if day < days[0] else "closing"
        elif movements and movements[0].row < row < movements[-1].row:
            continue
        else:
            is_above = bool(movements) and row < movements[0].row
            side = "opening" if day and is_above == (order > 0) else "closing"
        side = labeled if labeled in stated else side
        stated[side].possible.extend(values)
        if labeled in stated:
            stated[side].certain.extend(values)
    return stated["opening"], stated["closing"]


def _balance_rows(layout: Layout) -> Iterator[tuple[int, list[str], str | None, list[Decimal]]]:
    """Yield each row that may state a balance, with its cells, `balance_side` and values."""
    grid = layout.grid
    for row, cells in [*(() if layout.options.where else grid.titles()), *layout.summaries]:
        parts = [part for cell in cells for part in (cell.split(": ") if ": " in cell else [cell])]
        side, padded = balance_side(parts), grid.padded(cells)
        if row not in grid.skipped and (side or layout.reasons.get(row) == BALANCE_ROW):
            yield row, padded, side, list(_values(layout, row, padded, parts))


def _values(layout: Layout, row: int, cells: list[str], parts: list[str]) -> Iterator[Decimal]:
    """Yield the balances that a row may state, in the table's unit and with its signs."""
    money = layout.money
    currency = next(iter(layout.sample.currencies), None)
    with suppress(CellError, TableError):
        if row > layout.grid.header.row:
            value = money.balance(cells, is_transaction=False)
            value = money.read(cells).value if value is None else value
            yield money.in_major_units(value, currency)
            return
    for part in parts:
        is_number = isinstance(part, NumberCell) or (is_money(part) and not split_date(part))
        if is_number and (value := arithmetic.number(part, money.mark)) is not None:
            with suppress(CellError):
                yield (value := money.in_major_units(value, currency))
                if layout.options.unsigned == "debit":  # The balance may be a debt.
                    yield EXACT.minus(value)


def _order(movements: list[Movement], direction: int) -> int:
    """Return 1 if the oldest row is first, and otherwise -1."""
    first, last = (movements[0].day or "", movements[-1].day or "") if movements else ("", "")
    return (first < last) - (last < first) or direction or 1


def _has_size(value: Decimal, values: list[Decimal]) -> bool:
    return any(rounded(value.copy_abs()) == rounded(other.copy_abs()) for other in values)
