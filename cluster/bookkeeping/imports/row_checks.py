"""Checks the valid rows of a table for possible balances, and for amounts in another currency.

`review` examines a sample of the rows. These checks need all rows, so they run in the second pass.
"""

from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Final

from bitnexus.cluster.bookkeeping.imports.amounts import SHARED_SYMBOLS, split_amount
from bitnexus.cluster.bookkeeping.imports.arithmetic import number
from bitnexus.cluster.bookkeeping.imports.balance_labels import Label, mentions_balance, rate_label
from bitnexus.cluster.bookkeeping.imports.balance_rows import AmountRow, BalanceRows
from bitnexus.cluster.bookkeeping.imports.balances import Period
from bitnexus.cluster.bookkeeping.imports.columns import Columns
from bitnexus.cluster.bookkeeping.imports.currencies import StatedCurrency, title_currency
from bitnexus.cluster.bookkeeping.imports.dates import split_date
from bitnexus.cluster.bookkeeping.imports.errors import CellError, RowFinding, TableError
from bitnexus.cluster.bookkeeping.imports.header import is_money, split_unit
from bitnexus.cluster.bookkeeping.imports.money import MoneyColumns
from bitnexus.cluster.bookkeeping.imports.rows import NumberCell
from bitnexus.consensus.currencies import DECIMALS

_MAX_EXCHANGES: Final = 20


class RowChecks:
    """The checks of one reading of a table. Rows are added in file order."""

    def __init__(self, columns: Columns, money: MoneyColumns) -> None:
        self._columns = columns
        self._money = money
        parties = {columns.roles.get("user"), columns.roles.get("kind")}
        self._label_columns = [
            at
            for at in range(len(columns.names))
            if at == columns.roles.get("memo") or not (at in parties or columns.is_constant(at))
        ]
        self._balance_rows = BalanceRows()
        self._exchanges: list[RowFinding] = []
        self._uncoded: list[int] = []
        """The rows that `--where currency=CODE` selects, although they state no currency."""
        self._has_coded = False
        self._stated: dict[tuple[str, str | None, StatedCurrency], int] = {}
        """The first row with each account, currency as read, and stated currency."""
        self._headings: list[StatedCurrency] = []
        """The currencies that a title or the name of the balance column gives to all rows."""
        if unit := split_unit(name := columns.name("balance"))[1]:
            answer = columns.currencies.ignoring(columns.roles["balance"])
            self._headings.append(
                StatedCurrency(unit, f"column {name!r}", is_certain=False, answer=answer)
            )

    def add_title(self, row: int, cells: list[str]) -> None:
        """Add a row above the header."""
        if code := title_currency(cells):
            answer = f"--skip-rows {row}"
            self._headings.append(
                StatedCurrency(code, f"row {row}", is_certain=False, answer=answer)
            )

    def add_balance(self, row: int, cells: list[str], currency: str | None) -> None:
        """Add a skipped row that may state a balance in `currency`."""
        amounts = [cell for _, cell in self._money.amount_cells(cells)]
        others = filter(None, (_stated_number(cell) for cell in cells if cell not in amounts))
        values = [number(text, self._money.mark) for text in (*amounts, *others)]
        if len(amounts) == 1:
            with suppress(CellError, TableError):  # Apply the table's convention for signs.
                values[0] = self._money.read(cells).value
        with suppress(CellError):
            major = [self._money.in_major_units(n, currency) for n in values if n is not None]
            self._balance_rows.add_stated(row, major, self._columns.value("memo", cells))

    def add_amount(
        self, row: int, cells: list[str], day: str | None, amount: Decimal, *, is_kept: bool
    ) -> None:
        """Add the amount of a valid row of a single account."""
        if not amount:
            return
        label, text = Label.NONE, self._columns.value("memo", cells)
        texts = [cells[at] for at in self._label_columns]
        if not is_kept and mentions_balance(" ".join(texts)):
            label, text = max((rate_label(cell), cell) for cell in texts)
        has_balance = split_amount(self._columns.value("balance", cells)) is not None
        self._balance_rows.add(AmountRow(row, day or "", amount, text, label, has_balance, is_kept))

    def add_currency(self, row: int, cells: list[str], account: str, currency: str | None) -> None:
        """Add a valid row that is read in `currency`, or in its account's currency if None."""
        columns = self._columns
        stated = list(columns.currencies.stated(cells))
        if len(stated) > 1 and len(codes := columns.currencies.codes(cells)) > 1:
            text = (
                f"the row has amounts in {' and '.join(codes)}. Split it into one row for each "
                f"currency, or pass `--skip-rows {row}`"
            )
            if len(self._exchanges) < _MAX_EXCHANGES:
                self._exchanges.append(RowFinding(row, text))
            return
        if "currency" not in columns.roles and not any(found.is_certain for found in stated):
            stated += self._headings
        if currency and currency not in DECIMALS:  # A named asset, such as DAI, can use any symbol.
            stated = [found for found in stated if found.code not in SHARED_SYMBOLS]
        for found in stated:
            if currency is None or found.contradicts(currency):
                self._stated.setdefault((account, currency, found), row)

    def add_selected(self, row: int, cells: list[str], *, is_kept: bool) -> None:
        """Add a valid row that `--currency =CODE --where currency=CODE` selects."""
        if self._columns.currencies.codes(cells):
            self._has_coded = True
        elif not is_kept:
            self._uncoded.append(row)

    def balance_findings(self, period: Period | None, direction: int) -> list[RowFinding]:
        """Return the rows that may be balances. See `BalanceRows.findings` for the arguments."""
        return self._balance_rows.findings(period, direction)

    def currency_findings(self) -> list[RowFinding]:
        """Return the contradictions in the rows that are read with a currency."""
        rows = {key: row for key, row in self._stated.items() if key[1]}
        findings = [*self._exchanges, *_contradictions(rows, lambda _: None)]
        if self._has_coded and self._uncoded:
            listed = ",".join(map(str, self._uncoded))
            text = (
                f"the row states no currency, unlike other selected rows. Pass `--skip-rows "
                f"{listed}`, or `--keep-rows {listed}` if these rows are in the selected currency"
            )
            findings.append(RowFinding(self._uncoded[0], text))
        return findings

    def account_findings(self, currency_of: Callable[[str], str | None]) -> list[RowFinding]:
        """Return the contradictions in the rows that are booked in their account's currency."""
        rows = {key: row for key, row in self._stated.items() if not key[1]}
        return _contradictions(rows, currency_of)


def _stated_number(cell: str) -> str | None:
    """Return the money in a cell such as `Balance: 5.00`. A workbook stores 5.00 as 5."""
    if isinstance(cell, NumberCell):
        return cell
    text = cell.rpartition(":")[2]
    return text if is_money(text) and not split_date(text) else None


def _contradictions(
    rows: dict[tuple[str, str | None, StatedCurrency], int],
    currency_of: Callable[[str], str | None],
) -> list[RowFinding]:
    """Return one finding for each column or title that contradicts a booked currency."""
    groups: dict[tuple[str, bool, str | None], dict[StatedCurrency, int]] = {}
    for (account, currency, stated), row in rows.items():
        booked = currency or currency_of(account)
        if stated.contradicts(booked) if booked else stated.is_certain and not stated.is_fee:
            key = stated.source, stated.is_certain, booked
            groups.setdefault(key, {}).setdefault(stated, row)
    findings = []
    for (_, _, booked), group in groups.items():
        first, *others = group
        findings.append(first.finding(group[first], booked, [other.code for other in others]))
    return findings
