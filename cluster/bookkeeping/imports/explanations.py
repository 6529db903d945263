"""Explains why the amounts of a table do not lead to its closing balance.

An option is offered only if the amounts add up with that option.
"""

import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator
from decimal import Decimal
from itertools import islice, product
from typing import Final

from bitnexus.cluster.bookkeeping.imports.arithmetic import number
from bitnexus.cluster.bookkeeping.imports.balances import (
    Movement,
    Period,
    check_running,
    rounded,
    total_of,
    turnover,
)
from bitnexus.cluster.bookkeeping.imports.dates import label_of
from bitnexus.cluster.bookkeeping.imports.inference import HEAD_ROWS
from bitnexus.cluster.bookkeeping.imports.layout import BALANCE_ROW, TOTAL_ROW, Layout
from bitnexus.cluster.bookkeeping.imports.money import MAX_SIGN_WORDS
from bitnexus.cluster.bookkeeping.imports.names import fold, sign_word
from bitnexus.node.protocol.amounts import EXACT

_MIN_SUMMED_ROWS: Final = 3
"""The fewest rows that a total can sum. With fewer, a match is often chance, as in 10, 20, 30."""
_SHOWN_ROWS: Final = 3


def explain_difference(
    layout: Layout, rows: list[Movement], period: Period, start: str, others: Iterable[str] = ()
) -> str:
    """Describe the difference and its possible causes. `start` names the opening balance.

    The texts in `others` are added unless an option explains the whole difference.
    """
    reached = EXACT.add(period.opening, total_of(rows))
    excess = EXACT.subtract(reached, period.closing)
    summary = (
        f"the amounts lead from the {start} of {period.opening:f} to {reached:f}, but the closing "
        f"balance is {period.closing:f}. The difference is {excess.copy_abs():f}."
    )
    causes = [*explain_signs(layout, rows, period), *_balance_rows(layout, rows, period)]
    single = islice(_single_rows(layout, rows, rounded(excess)), _SHOWN_ROWS)
    # A card's payment often equals its opening debt, and omitting it would hide the missing debt.
    hints = [*single, *others] if period.opening else [*others, *single]
    texts = [summary, *(causes or hints)]
    if rounded(reached) == rounded(period.closing.copy_negate()):
        if layout.options.unsigned == "debit" and layout.options.closing_balance is not None:
            texts = [summary]  # A card statement prints its debt without a sign.
        texts.append("Only the sign differs. In `--closing-balance AMOUNT`, a debt is negative.")
    return " ".join(texts)


def explain_signs(layout: Layout, rows: list[Movement], period: Period | None) -> Iterator[str]:
    """Yield the signs with which the rows fit a period, or their running balance if it is None."""
    columns, options = layout.columns, layout.options
    rows = rows if period else rows[:HEAD_ROWS]

    def fits(negated: set[int]) -> bool:
        changed = [
            row._replace(amount=EXACT.minus(row.amount)) if row.row in negated else row
            for row in rows
        ]
        if period is None:
            return not check_running(changed).mismatch
        return rounded(EXACT.add(period.opening, total_of(changed))) == rounded(period.closing)

    if fits({row.row for row in rows}):
        option = f"--unsigned {'credit' if options.unsigned == 'debit' else 'debit'}"
        is_offered = layout.money.has_plain_signs or (period is None and not options.unsigned)
        advice = f"If they are, pass `{option}`" if is_offered else "Check `--debit` and `--credit`"
        yield f"The amounts fit if all signs are reversed. {advice}."
    money_out = {row.row for row in rows if row.amount < 0}
    for at, marks in _marks(layout, rows).items() if "amount" in columns.roles else ():
        for mark, is_out in product(marks, (True, False)):
            debits = [other for other in marks if (other == mark) == is_out]
            if debits and fits(money_out ^ {row for other in debits for row in marks[other]}):
                cause = f"The amounts fit if column {columns.names[at]!r} gives their direction"
                yield f"{cause}. Pass {columns.sign_option(at, debits)}."
                break


def _marks(layout: Layout, rows: list[Movement]) -> dict[int, dict[str, list[int]]]:
    """Return the rows with each value, for the columns that have few values."""
    numbers = {row.row for row in rows}
    marks: dict[int, dict[str, list[int]]] = {
        at: defaultdict(list) for at in range(len(layout.columns.names))
    }
    for row, cells in layout.grid.body():
        for at in list(marks) if row in numbers else ():
            marks[at][sign_word(cells[at]) if at < len(cells) else ""].append(row)
            if len(marks[at]) > MAX_SIGN_WORDS:
                del marks[at]
    # A mark repeats, or leaves other rows empty. Any column of a short file has few values.
    return {
        at: values
        for at, values in marks.items()
        if len(values) > 1 and not any(map(str.isdigit, "".join(values)))
        if len(values) < len(rows) or "" in values or at in layout.columns.unassigned()
    }


def _balance_rows(layout: Layout, rows: list[Movement], period: Period) -> Iterator[str]:
    """Yield the option that skips the rows which repeat a balance, if the other rows then fit."""
    for ordered in (rows, rows[::-1]) if rows else ():
        found = _repeated_balances(ordered, period)
        if not found and ordered[-1].amount.copy_abs() == period.closing.copy_abs():
            # The account may be new, so that only the file has the opening balance.
            found = _repeated_balances(ordered, period._replace(opening=ordered[0].amount))
        if found:
            yield f"The amounts fit if some rows are balances. {omitting(layout, rows, found)}"
            return


def apparent_balances(layout: Layout, rows: list[Movement], opening: Decimal) -> set[int]:
    """Return the rows whose amounts follow from the other rows and from an opening balance.

    A payment can equal the balance by chance. One such row must therefore be near an end of the
    file, and must have an amount that no other row has.
    """
    outer, total = [*rows[:2], *rows[-2:]], total_of(rows)
    ends = [row for row in rows[:1] + rows[-1:] if total == EXACT.multiply(row.amount, 2) != 0]
    is_long = len(rows) > _MIN_SUMMED_ROWS
    candidates = [{row.row for row in ends if is_long or row.row in layout.labeled}]
    candidates.append(turnover_rows(rows))
    for start, ordered in product(dict.fromkeys([opening, Decimal(0)]), (rows, rows[::-1])):
        found, closing = _follow_balance(ordered, Period(start, Decimal(0)))
        amounts = (row.amount for row in outer if row.row in found)
        is_unique = any(sum(row.amount == amount for row in rows) == 1 for amount in amounts)
        if is_unique and (start or len(rows) - len(found) >= _MIN_SUMMED_ROWS):
            # The closing balance can also precede the payments.
            found |= {row.row for row in outer if EXACT.multiply(row.amount, 2) == closing}
            candidates.append(found)
    return max(candidates, key=len)


def turnover_rows(rows: list[Movement]) -> set[int]:
    """Return the two rows at an end of the file that sum its money in and its money out."""
    for ends, others in ((rows[-2:], rows[:-2]), (rows[:2], rows[2:])):
        sizes = sorted(row.amount.copy_abs() for row in ends if row.amount and row.balance is None)
        if len(others) >= _MIN_SUMMED_ROWS and sizes == sorted(turnover(others)):
            return {row.row for row in ends}
    return set()


def _follow_balance(rows: list[Movement], period: Period) -> tuple[set[int], Decimal]:
    """Return the rows whose amount is a balance or a total, and the balance after the others."""
    balance, payments, found = period.opening, 0, set()
    for row in rows:
        is_total = payments > 1 and row.amount == EXACT.subtract(balance, period.opening)
        is_closing = row.amount.copy_abs() == period.closing.copy_abs()
        if row.amount and (row.amount == balance or is_total or is_closing):
            found.add(row.row)
        else:
            balance = EXACT.add(balance, row.amount)
            payments += 1
    return found, balance


def _repeated_balances(rows: list[Movement], period: Period) -> set[int]:
    """Return the rows with a balance or a total as their amount, if the other rows fit a period."""
    found, balance = _follow_balance(rows, period)
    excess = EXACT.subtract(balance, period.closing)
    if not excess or (rows[0].row in found and balance == period.closing.copy_negate()):
        return found
    # An available balance can follow the closing balance.
    is_available = rows[-1].amount == excess and rows[-1].row not in found
    return found | {rows[-1].row} if found and is_available else set()


def omitting(layout: Layout, rows: list[Movement], found: set[int]) -> str:
    """Return the advice to read rows as balances, by their texts unless a payment has that text."""
    listed = ",".join(map(str, sorted(found)))
    payments = {row.row for row in rows} - found
    body = layout.grid.body
    taken = {fold(label_of(cell)) for row, cells in body() if row in payments for cell in cells}
    labels = list(layout.options.balance_rows or ())
    for cells in (cells for row, cells in body() if row in found):
        texts = (label_of(cell) for cell in cells if number(cell, None) is None)
        label = max((text for text in texts if fold(text) not in taken), key=len, default="")
        if not label:
            return f"Pass `--skip-rows {listed}`."
        labels.append(label)
    options = " ".join(f"--balance-rows {shlex.quote(label)}" for label in dict.fromkeys(labels))
    return f"Pass `{options}` for the rows {listed}."


def _single_rows(layout: Layout, rows: list[Movement], excess: Decimal) -> Iterator[str]:
    for row in rows:
        if rounded(row.amount) == excess:
            yield f"Row {row.row} has that amount. To omit it, pass `--skip-rows {row.row}`."
        elif rounded(EXACT.multiply(row.amount, 2)) == excess:
            yield f"The amounts fit if the sign of row {row.row} is reversed."
    for skipped, cells in (row for row in layout.grid.body() if row[0] in layout.reasons):
        filled = layout.money.amount_cells(layout.grid.padded(cells))
        amounts = (number(cell, layout.money.mark) for _, cell in filled)
        if excess.copy_abs() not in {amount.copy_abs() for amount in amounts if amount}:
            continue
        if layout.reasons[skipped] in {BALANCE_ROW, TOTAL_ROW}:
            yield f"Row {skipped} has that amount. To book it, pass `--keep-rows {skipped}`."
        else:
            yield f"Row {skipped} has that amount, but is {layout.reasons[skipped]}."
