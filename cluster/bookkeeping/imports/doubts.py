"""Collects the doubts about valid rows: possible balances, and amounts in another currency.

`review` examines a sample of the rows. These checks need all rows, so they run in the second pass.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bookkeeping.imports.amounts import split_amount
from bitnexus.cluster.bookkeeping.imports.arithmetic import number
from bitnexus.cluster.bookkeeping.imports.balance_rows import BalanceRows, Line
from bitnexus.cluster.bookkeeping.imports.currencies import StatedCurrency, title_currency
from bitnexus.cluster.bookkeeping.imports.dates import split_date
from bitnexus.cluster.bookkeeping.imports.errors import CellError, Doubt
from bitnexus.cluster.bookkeeping.imports.header import is_money, split_unit

if TYPE_CHECKING:
    from collections.abc import Callable
    from decimal import Decimal

    from bitnexus.cluster.bookkeeping.imports.balances import Period
    from bitnexus.cluster.bookkeeping.imports.columns import Columns
    from bitnexus.cluster.bookkeeping.imports.money import MoneyColumns

_MAX_EXCHANGES: Final = 20


class RowDoubts:
    """The doubts about one reading of a table. Rows are added in file order."""

    def __init__(self, columns: Columns, money: MoneyColumns) -> None:
        self._columns, self._money = columns, money
        parties = {columns.roles.get("user"), columns.roles.get("kind")}
        self._label_columns = [at for at in columns.varying() if at not in parties]
        self._balance_rows = BalanceRows()
        self._exchanges: list[Doubt] = []
        self._stated: dict[tuple[str, str | None, StatedCurrency], int] = {}
        """The first row with each account, currency as read, and stated currency."""
        self._headings: list[StatedCurrency] = []
        """The currencies that a title or the name of the balance column gives to all rows."""
        if unit := split_unit(name := columns.name("balance"))[1]:
            self._headings.append(StatedCurrency(unit, f"column {name!r}", is_certain=False))

    def add_title(self, row: int, cells: list[str]) -> None:
        """Add a row above the header."""
        if code := title_currency(cells):
            self._headings.append(StatedCurrency(code, f"row {row}", is_certain=False))

    def add_balance(self, row: int, cells: list[str], currency: str | None) -> None:
        """Add a skipped row that may state a balance in `currency`."""
        amounts = [cell for _, cell in self._money.amount_cells(cells)]
        texts = (cell.rpartition(":")[2] for cell in cells)
        texts = (one for one in texts if one in amounts or (is_money(one) and not split_date(one)))
        values = [number(one, self._money.mark) for one in texts]
        with suppress(CellError):
            major = [self._money.in_major_units(n, currency) for n in values if n is not None]
            self._balance_rows.add_stated(row, major)

    def add_amount(
        self, row: int, cells: list[str], day: str | None, amount: Decimal, *, is_kept: bool
    ) -> None:
        """Add the amount of a valid row of a statement."""
        if amount:
            texts = [cells[at] for at in self._label_columns]
            has_balance = split_amount(self._columns.value("balance", cells)) is not None
            self._balance_rows.add(Line(row, day or "", amount, texts, has_balance, is_kept))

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
                self._exchanges.append(Doubt(row, text, is_question=True))
            return
        if not stated and "currency" not in columns.roles:
            stated = self._headings
        for one in stated:
            if currency is None or one.contradicts(currency):
                self._stated.setdefault((account, currency, one), row)

    def of_file(self, period: Period | None, direction: int) -> list[Doubt]:
        """Return the doubts that need no ledger. See `BalanceRows.doubts` for the arguments."""
        balances = self._balance_rows.doubts(period, direction)
        return [*balances, *self._exchanges, *self._contradictions(lambda _, currency: currency)]

    def of_accounts(self, currency_of: Callable[[str], str | None]) -> list[Doubt]:
        """Return the doubts about the rows that are booked in the currency of their account."""
        return self._contradictions(lambda name, currency: None if currency else currency_of(name))

    def _contradictions(self, booked_in: Callable[[str, str | None], str | None]) -> list[Doubt]:
        """Return the first row of each contradiction between a stated and a booked currency."""
        found: dict[str, Doubt] = {}
        for (account, currency, stated), row in self._stated.items():
            if (booked := booked_in(account, currency)) and stated.contradicts(booked):
                text = stated.describe(booked)
                found.setdefault(text, Doubt(row, text, stated.is_certain))
        return list(found.values())
