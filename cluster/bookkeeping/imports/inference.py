"""Finds the running balance of a table by arithmetic, and the fee and the date that it implies."""

import re
from collections.abc import Callable, Sequence
from decimal import Decimal
from itertools import pairwise
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports import arithmetic
from bitnexus.cluster.bookkeeping.imports.amounts import split_amount
from bitnexus.cluster.bookkeeping.imports.arithmetic import MAX_COMPARED_COLUMNS, Numbers
from bitnexus.cluster.bookkeeping.imports.balances import BalanceCheck, Movement, check_running
from bitnexus.cluster.bookkeeping.imports.columns import Columns
from bitnexus.cluster.bookkeeping.imports.dates import DateColumn, split_date
from bitnexus.cluster.bookkeeping.imports.errors import CellError, QuestionError
from bitnexus.cluster.bookkeeping.imports.header import is_money
from bitnexus.cluster.bookkeeping.imports.money import MoneyColumns, fee_sign
from bitnexus.cluster.bookkeeping.imports.names import VALUE_DATE_NAMES, fold, summary_labels
from bitnexus.cluster.bookkeeping.imports.options import NO_COLUMN, FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import CurrencyCell, HiddenRow, NumberCell, Row
from bitnexus.node.protocol.amounts import EXACT

HEAD_ROWS: Final = 1_000
_FEW_VALUES: Final = 20
_MAX_PLACEHOLDERS: Final = 2
_CODE: Final = re.compile(r" *(?:0+[1-9]|.*[^\W\d])")
"""Matches a number with leading zeros or with a letter."""


class Evidence:
    """The first rows of a table, and each later row that adds a value to a column with few values.

    A fee or a failed payment is therefore found even if it first occurs in the last row.
    """

    def __init__(self, width: int) -> None:
        self.rows: list[Row] = []
        self._values: dict[int, set[str]] = {at: set() for at in range(width)}
        self._has_hidden = False

    def add(self, row: int, cells: list[str]) -> None:
        """Add the next transaction row."""
        new = [at for at, values in self._values.items() if cells[at] not in values]
        for at in new:
            self._values[at].add(cells[at])
            if len(self._values[at]) > _FEW_VALUES:
                del self._values[at]
        is_first_hidden = isinstance(cells, HiddenRow) and not self._has_hidden
        self._has_hidden |= is_first_hidden
        if new or is_first_hidden or len(self.rows) < HEAD_ROWS:
            self.rows.append((row, cells))


class Sample:
    """The rows of the evidence whose amounts can be read, and their other numbers."""

    def __init__(self, columns: Columns, money: MoneyColumns, rows: list[Row]) -> None:
        """Raises QuestionError if an amount is ambiguous."""
        self.columns = columns
        self.money = money
        self.rows: list[list[str]] = []
        self.values: list[Decimal] = []
        self.currencies: list[str | None] = []
        self.fees: list[Decimal] = []
        for row, cells in rows if columns.has_amount else ():
            try:
                amount, fee = money.read(cells), money.fee(cells)
            except CellError:
                continue  # `Table.read` reports the row.
            except QuestionError as error:
                raise QuestionError(f"row {row}: {error}", **error.assumed) from error
            self.rows.append(cells)
            self.values.append(amount.value)
            self.currencies.append(amount.currency)
            self.fees.append(fee)
        self.net = list(map(EXACT.subtract, self.values, self.fees))
        self.numbers = {
            at: [arithmetic.number(cells[at], money.mark) for cells in self.rows]
            for at in columns.unassigned()
            if self._is_numeric(at) and at != columns.roles.get("id_from")
            if at not in columns.currencies.amount_roles
        }
        """The values of each numeric column without a role."""

    def cells(self, at: int) -> list[str]:
        """Return the cells of a column that are not blank."""
        return [cells[at] for cells in self.rows if cells[at].strip(" -")]

    def distinct(self, at: int) -> list[str]:
        """Return the different texts of a column."""
        return list(dict.fromkeys(cell.strip() for cell in self.cells(at)))

    def is_amount(self, at: int) -> bool:
        """Return whether a numeric column holds amounts, rather than codes or serial numbers."""
        cells, values = self.cells(at), self.numbers[at]
        if not any(values) or self._is_mostly(at, split_date):
            return False
        if self.columns.usual[at] in {"amount", "debit", "credit", "fee"}:
            return True
        if any(map(_is_decorated, cells)) or any(value and value < 0 for value in values):
            return True
        # Whole numbers can be fees if they are small, and are not codes or row numbers.
        pairs = zip(values, self.values, strict=True)
        is_smaller = all(value < own.copy_abs() for value, own in pairs if value and own)
        steps = {abs(b - a) for a, b in pairwise(filter(None, values))}
        is_code = steps == {1} or any(map(_CODE.match, cells))
        is_whole = all(value == value.to_integral_value() for value in self.values)
        return is_smaller and not is_code and (is_whole or not all(values))

    def _is_numeric(self, at: int) -> bool:
        """Return whether a column has mostly numbers, or amounts among placeholders like `n/a`."""
        if self._is_mostly(at, split_amount):
            return True
        values = self.distinct(at)
        words = [value for value in values if not is_money(value)]
        has_digits = any(map(str.isdigit, "".join(words)))
        return len(words) < len(values) and len(words) <= _MAX_PLACEHOLDERS and not has_digits

    def _is_mostly(self, at: int, test: Callable[[str], object]) -> bool:
        cells = self.cells(at)
        return 2 * sum(1 for cell in cells if test(cell)) > len(cells)


class Inference(NamedTuple):
    """What the running balance and the dates show about a table."""

    options: dict[str, str]
    """The columns for `balance`, `fee` and `date` that neither an option nor a name selects."""
    balance_at: int | None = None
    is_reversed: bool = False
    """Whether the balance moves against the amounts."""
    is_balance_before: bool = False
    confirmed: Sequence[list[str]] = ()
    """The rows whose amounts the running balance confirms."""
    order: int = 0
    """1 if the balances add up in file order, -1 if they do in reverse order, and else 0."""
    date_columns: Sequence[int] = ()
    """The columns that could have the booking date, and that differ from each other."""


def infer(sample: Sample, options: FileOptions) -> Inference:
    """Return the columns under which the rows add up, and the candidates for the booking date."""
    if not sample.rows:
        return Inference({})
    columns = sample.columns
    dates = {at: _days(sample, at, options) for at in _date_columns(sample)}
    inference = _find_balance(sample, options, dates)
    implied = {} if options.balance == NO_COLUMN else dict(inference.options)
    if inference.balance_at is not None and not (options.balance or "balance" in columns.roles):
        implied["balance"] = columns.names[inference.balance_at]
    rivals = _booking_dates(columns, dates, inference) if options.date is None else []
    if len(rivals) == 1 and dates[rivals[0]] != dates[columns.roles["date"]]:
        implied["date"] = columns.names[rivals[0]]
    return inference._replace(options=implied, date_columns=rivals)


def _find_balance(sample: Sample, options: FileOptions, dates: dict[int, list[str]]) -> Inference:
    roles, mark = sample.columns.roles, sample.money.mark
    candidates = [roles["balance"]] if "balance" in roles else list(sample.numbers)
    fees = [at for at in sample.numbers if sample.is_amount(at) and options.fee is None]
    related = []
    for at in candidates[:MAX_COMPARED_COLUMNS]:
        balances = [arithmetic.number(cells[at], mark) for cells in sample.rows]
        plain = _run(sample, balances, None)
        trials: list[tuple[Inference, Numbers, int | None]] = [(Inference({}, at), balances, None)]
        trials += [
            (Inference({"fee": sample.columns.names[fee]}, at), balances, fee)
            for fee in fees[:MAX_COMPARED_COLUMNS]
            if fee != at
        ]
        is_long = plain.steps > 1  # Two rows can add up by chance under an unusual convention.
        if (is_long or options.unsigned == "debit") and options.balance != NO_COLUMN:
            debts = [arithmetic.debt(cells[at], mark) for cells in sample.rows]
            trials.append((Inference({}, at, is_reversed=True), debts, None))
        if is_long:
            pairs = zip(balances, sample.net, strict=True)
            after = [None if before is None else EXACT.add(before, net) for before, net in pairs]
            trials.append((Inference({}, at, is_balance_before=True), after, None))
        for inference, values, fee_at in trials:
            check = _run(sample, values, fee_at)
            if _is_confirmed(sample, at, check, dates):
                is_used = options.balance != NO_COLUMN
                return _with_rows(inference, sample, values, check) if is_used else inference
        if is_long and 2 * plain.related >= plain.steps and _is_related(sample, at, plain):
            related.append(at)  # The balance check reports the row that does not add up.
    return Inference({}, next(iter(related), None), is_reversed=_is_single_debt(sample, options))


def _is_single_debt(sample: Sample, options: FileOptions) -> bool:
    """Return whether `--closing-balance` shows that the balance of the only row is a debt."""
    at = sample.columns.roles.get("balance")
    if at is None or len(sample.rows) > 1 or options.closing_balance is None:
        return False
    debt = arithmetic.debt(sample.rows[0][at], sample.money.mark)
    return debt == Decimal(options.closing_balance) < 0


def _run(sample: Sample, balances: Numbers, fee_at: int | None) -> BalanceCheck:
    fees: Numbers = sample.fees
    if fee_at is not None:
        sign = fee_sign(zip(sample.values, sample.numbers[fee_at], strict=True))
        fees = [fee and EXACT.multiply(fee, sign) for fee in sample.numbers[fee_at]]
    return check_running(
        Movement(
            at, None, "", EXACT.subtract(value, fees[at] or 0), sample.currencies[at], balances[at]
        )
        for at, value in enumerate(sample.values[:HEAD_ROWS])
    )


def _is_related(sample: Sample, at: int, check: BalanceCheck) -> bool:
    """Return whether a column changes by the amounts too often for a serial number."""
    if at == sample.columns.roles.get("balance") or sample.is_amount(at):
        return check.related > 0
    sizes = {value.copy_abs() for value in sample.values if value}
    return check.related > (min(sizes, default=0) <= _FEW_VALUES) and sizes != {1}


def _is_confirmed(
    sample: Sample, at: int, check: BalanceCheck, dates: dict[int, list[str]]
) -> bool:
    """Return whether the balances add up, and not only by running backwards in time."""
    columns = sample.columns
    if not _is_related(sample, at, check) or check.mismatch:
        return False
    is_named = "balance" in (columns.usual[at], *summary_labels([columns.names[at]]))
    if check.related == 1 and not is_named and at != columns.roles.get("balance"):
        return False  # One equality can be a coincidence.
    if not (check.is_ordered and check.direction and dates):
        return True
    ordered = (list(filter(None, days))[:: check.direction] for days in dates.values())
    return any(days[:1] <= days[-1:] for days in ordered)


def _with_rows(found: Inference, sample: Sample, values: Numbers, check: BalanceCheck) -> Inference:
    """Add the confirmed rows. No earlier balance confirms the oldest row."""
    stated = [at for at, balance in enumerate(values) if balance is not None]
    rows = sample.rows[stated[0] + (check.direction >= 0) : stated[-1] + (check.direction > 0)]
    return found._replace(confirmed=rows, order=(check.direction or 1) if check.is_ordered else 0)


def _date_columns(sample: Sample) -> list[int]:
    """Return the date column, and the unassigned columns in which most rows have a date."""
    columns = sample.columns
    full = (at for at in columns.date_candidates() if 2 * len(sample.cells(at)) >= len(sample.rows))
    return [columns.roles["date"], *full] if "date" in columns.roles else []


def _days(sample: Sample, at: int, options: FileOptions) -> list[str]:
    """Return a column's dates as text that sorts, or an empty string for a row without a date."""
    column = DateColumn(options.dates, None)
    for cells in sample.rows:
        column.survey(cells[at])
    order = column.orders()[0]
    written = (split_date(cells[at]) for cells in sample.rows)
    readings = (day and day.readings.get(order) for day in written)
    return [f"{day[0] % 100:02}{day[1]:02}{day[2]:02}" if day else "" for day in readings]


def _booking_dates(columns: Columns, dates: dict[int, list[str]], found: Inference) -> list[int]:
    booking = [at for at in dates if fold(columns.names[at]) not in VALUE_DATE_NAMES]
    rivals: list[int] = []
    for at in booking or list(dates)[:1]:
        # A row without a booking date may not be booked yet.
        is_required = columns.usual[at] == "date" and not found.confirmed
        if not any(
            all(a == b for a, b in zip(dates[at], dates[rival], strict=True) if a or is_required)
            for rival in rivals
        ):
            rivals.append(at)
    if not (found.confirmed and found.order):
        return rivals
    stated = {at: list(filter(None, dates[at]))[:: found.order] for at in rivals}
    return [at for at in rivals if stated[at] == sorted(stated[at])] or rivals


def _is_decorated(cell: str) -> bool:
    """Return whether a cell has decimals or a currency, unlike the codes `R1` and `12 345`."""
    if isinstance(cell, NumberCell):
        return "." in cell or isinstance(cell, CurrencyCell)
    written = split_amount(cell)
    if written is None or written.mark is not None:
        return written is not None
    has_symbol = bool(written.symbol) and not cell.strip().isalnum()
    return has_symbol or not written.digits.replace(" ", "").isdigit()
