"""Reads a table as typed records, and reports the rows that are invalid or are not transactions.

`Table` connects three steps: `grid` reads the cells, `layout` interprets them, and `checking`
compares the amounts with the balances. This module does not use the ledger.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy
from decimal import Decimal
from itertools import combinations
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from bitnexus.cluster.bookkeeping.imports.amounts import SHARED_SYMBOLS, currency_code, split_amount
from bitnexus.cluster.bookkeeping.imports.balances import Movement, total_of
from bitnexus.cluster.bookkeeping.imports.checking import Balances, check_balances, find_balance
from bitnexus.cluster.bookkeeping.imports.columns import Columns
from bitnexus.cluster.bookkeeping.imports.currency_check import CurrencyCheck
from bitnexus.cluster.bookkeeping.imports.doubts import (
    DIRECTION,
    FIRST_DIRECTION,
    SINGLE_BALANCE,
    find_doubts,
    may_show_debts,
)
from bitnexus.cluster.bookkeeping.imports.entries import Fault
from bitnexus.cluster.bookkeeping.imports.errors import (
    CellError,
    Doubt,
    Proof,
    QuestionError,
    TableError,
)
from bitnexus.cluster.bookkeeping.imports.explanations import (
    apparent_balances,
    omitting,
    turnover_rows,
)
from bitnexus.cluster.bookkeeping.imports.grid import RowList, read_grid
from bitnexus.cluster.bookkeeping.imports.header import (
    resembles_header,
    resembles_transaction,
    unused_name,
    used_width,
)
from bitnexus.cluster.bookkeeping.imports.layout import interpret
from bitnexus.cluster.bookkeeping.imports.options import CONSTANT, NO_COLUMN, FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import DELIMITERS, ErrorCell, Row, RowSource
from bitnexus.cluster.bookkeeping.imports.totals import Totals
from bitnexus.node.protocol.amounts import EXACT, Amount
from bitnexus.node.protocol.input.identifiers import warn_if_ambiguous

SOURCE_KEY: Final = "import_source"
"""The payload key for `--source`."""
ROLE_KEYS: Final = ("amount", "currency", "date", "memo", "reference")
"""The roles whose names are also used as payload keys."""
IMPORT_COLUMNS: Final = ("date", "money in", "money out", "currency", "memo", "reference")
"""The header that `reconcile --bank-only` writes. Such a file has no totals."""
BOOKING_COLUMNS: Final = (*IMPORT_COLUMNS, "book")
"""The same header if a person chose the counter-account of each row."""
_SHOWN_CHARACTERS: Final = 60
_ZERO: Final = Decimal(0)
_ANSWERS: Final = (("date",), ("amount",), ("units",), ("sign", "debit_values", "unsigned", "fee"))
"""The groups of options that earlier versions did not ask for, and that change ids or amounts."""
_OTHER_HEADER: Final = (
    "another table with different columns starts here. Import each table separately, with "
    "`--header-row N` and `--skip-rows ROWS`"
)


class Record(NamedTuple):
    """A transaction row."""

    row: int
    user: str
    kind: str
    amount: Amount | None
    day: str | None
    """The date as YYYY-MM-DD."""
    payload: dict[str, Any]
    """The values of `ROLE_KEYS`, and the other cells under their column names."""
    cells: list[str]
    """The cells that describe the row, in column order: all but the user and the money."""
    reference: str | None
    """The value in the column that `--id-from` selects."""
    identifier: UUID | None
    """The value in the `id` column, if there is one."""
    fee: Decimal = Decimal(0)
    """The fee that is charged in addition to `amount`. The payload's amount is net of it."""
    id_day: str | None = None
    """The date that the id is derived from, instead of `day`."""


class Skipped(NamedTuple):
    """A row that is not a transaction."""

    row: int
    reason: str


class Table:
    """A table with a known layout."""

    has_unique_references = False
    """Whether the references are the bank's ids of the rows, rather than free text."""
    days: tuple[str, str] | None = None
    """The first and the last day of the period, if the file states a period."""
    redated: frozenset[int] = frozenset()
    """The rows that version 0.4 read with another date."""

    def __init__(
        self,
        rows: RowSource,
        options: FileOptions,
        split_at: Callable[[str], Iterator[Row]] | None = None,
    ) -> None:
        """Read and interpret the table. Raises TableError."""
        self.layout = interpret(read_grid(rows, options), options)
        self.options = self.layout.options
        self.columns = self.layout.columns
        self.split_at = split_at
        """For CSV, returns the rows that a given delimiter produces."""
        self.new_rows = RowList("--new-rows", options.new_rows)
        self.movements: list[Movement] = []
        """The amounts of the valid rows. Set by `read`, like `balances`."""
        self.balances = Balances()
        self._currencies = CurrencyCheck(self.layout)
        self._id_at = self._find_id_column()
        self._keys = self._payload_keys()
        self.unrecorded = {
            key: at for at, key in self._keys.items() if not self.columns.is_recorded(at)
        }
        """The payload keys that only identify and match a row, with their columns."""

    @property
    def is_dated(self) -> bool:
        """Whether the table has a date column."""
        return "date" in self.columns.roles

    @property
    def needs_balances(self) -> bool:
        """Whether `import` records the rows only if two balances confirm them."""
        options = self.options
        is_exempt = options.balance == NO_COLUMN or self._is_own_format
        is_wanted = options.closing_balance is not None or not is_exempt
        return options.is_import and self.columns.is_statement and is_wanted

    def describe(self) -> list[tuple[str, str]]:
        """Return each assigned role with its column or constant, for the preview."""
        columns = self.columns
        found = {role: f"{value!r} in every row" for role, value in columns.constants.items()}
        for role, at in columns.roles.items():
            found[role] = f"column {at + 1}, {columns.names[at]!r}".removesuffix(
                f", 'column {at + 1}'"
            )
        if self.is_dated and len(orders := self.layout.dates.orders()) == 1:
            found["date"] += f", {orders[0]}"
        for role in found.keys() & {"amount", "debit", "credit"} if self.layout.money.mark else ():
            found[role] += f", decimal {self.layout.money.mark}"
        for at in columns.fallback_memos:
            found["memo"] += f", or else {columns.names[at]!r}"
        fields = self.options.__struct_fields__
        return [(self.options.flag(role)[2:], found[role]) for role in fields if role in found]

    def former_readings(self) -> Iterator[Table]:
        """Yield the other readings under which an earlier version may have imported the table."""
        fields = {name: getattr(self.options, name) for name in FileOptions.__struct_fields__}
        fields |= {"balance": NO_COLUMN, "unsettled": "record", "ignore_columns": None}
        grid = self.layout.grid
        seen = [_reading(self.columns, self.options)]
        changes: list[dict[str, Any]] = [
            dict.fromkeys(sum(groups, ()))
            for size in range(1, len(_ANSWERS) + 1)
            for groups in combinations(_ANSWERS, size)
        ]
        if self.options.debit_values:  # Version 0.8 ignored a column that marks only money in.
            changes.append({"sign": None, "debit_values": None, "unsigned": "debit"})
        if self.is_dated and self.columns.has_spaced_dates(self.columns.roles["date"]):
            changes.append({"date": NO_COLUMN})  # Version 0.12 could not read such dates.
        code = self.columns.constants.get("currency")
        for at, cell in enumerate(next(iter(self.layout.sample.rows), [])):
            if cell.strip() == code and self.columns.currencies.is_original(at):
                changes.append({"currency": str(at + 1)})  # Version 0.12 chose such a column.
        for change in changes:
            options = FileOptions(**fields | change)
            with suppress(TableError):  # The earlier version also refused this reading.
                reading = _reading(Columns(grid.header, grid.sample, options), options)
                if reading not in seen:
                    seen.append(reading)
                    yield Table(grid.rows, options)

    def restated(self, currency: str | None) -> Table | None:
        """Return the table with the option `--currency =CODE` added or omitted. Raises TableError.

        `currency` is the currency of the accounts. Returns None if the option contradicts it.
        """
        options, given = self.options, self.options.currency or ""
        is_stated = given.startswith(CONSTANT)
        code = given.removeprefix(CONSTANT)
        if currency is None or (is_stated and (currency_code(code) or code.upper()) != currency):
            return None
        options = msgspec.structs.replace(
            options, currency=None if is_stated else CONSTANT + currency
        )
        table = copy(self)  # A bank statement keeps its entries.
        Table.__init__(table, self.layout.grid.rows, options)
        return table

    def uncorrected(self) -> Table | None:
        """Return the table as an earlier version read it with the same options, if that differs."""
        return None

    def read(self) -> Iterator[Record | Skipped | Fault]:
        """Yield the outcome of each row that is not blank, and then check the balances.

        Raises:
            TableError: a value is ambiguous without another option.
        """
        layout, is_valid = self.layout, True
        self.movements, self._currencies = [], CurrencyCheck(layout)
        yield from self._titles()
        for row, cells in layout.grid.body():
            if reason := layout.reasons.get(row):
                yield Skipped(row, _with_text(reason, cells))
                continue
            try:
                self._check_cells(row, cells)
                record = self._record(row, padded := layout.grid.padded(cells))
                self._add_movement(record, padded)
            except CellError as error:
                is_valid = False
                yield Fault(row, _OTHER_HEADER if resembles_header(cells) else str(error))
            except QuestionError as error:
                raise QuestionError(f"row {row}: {error}", **error.assumed) from error
            else:
                yield record
        self.balances = check_balances(layout, self.movements)
        if not is_valid:  # An invalid row also breaks the balances, which then need no question.
            has_closing = self.balances != Balances()
            self.balances = Balances(has_opening=has_closing, has_closing=has_closing)
        is_certain = not ("balance" in layout.inference.options or self.balances.is_unrelated)
        if self.balances.invalid_row and (self.options.moves_money or is_certain):
            yield Fault(*self.balances.invalid_row)

    def questions(
        self,
        currency_of: Callable[[str], str | None] = lambda _: None,
        opening: Decimal = _ZERO,
        *,
        may_repeat: bool = False,
        is_first: bool = False,
    ) -> list[str]:
        """Return what the balances do not settle.

        `currency_of` gives an account's currency, and `opening` is its balance before the rows.
        If a row `may_repeat` a recorded transfer, `--balance none` is not offered.
        A closing balance alone counts for an import, which compares it with the account.
        If the import `is_first`, the account has no balance that could confirm the signs.
        """
        balances, proof = self.balances, Proof.NONE
        texts = [balances.mismatch] if balances.mismatch else []
        doubts = list(self.doubts(currency_of, opening))
        is_required = self.needs_balances and bool(self.movements)
        if balances.is_confirmed or (is_required and balances.has_closing):
            # A sum of zero fits both signs and every unit.
            is_given = self.options.closing_balance is not None and total_of(self.movements)
            proof = Proof.CLOSING_BALANCE if is_given else Proof.BALANCES
            if is_first and balances.is_single_row and not is_given:
                proof = Proof.NONE
                may_be_debt = self.options.unsigned == "debit" and not balances.has_opening
                if may_be_debt and balances.periods[0].closing:
                    doubts.append(SINGLE_BALANCE)
            if is_first and may_show_debts(self.layout, balances.periods):
                doubts = [FIRST_DIRECTION, *(doubt for doubt in doubts if doubt != DIRECTION)]
        elif is_required and not (balances.mismatch or balances.invalid_row):
            is_needed = may_repeat or any(doubt.shows_balance for doubt in doubts)
            texts.append(self._closing_question(opening, is_needed=is_needed))
        return texts + [doubt.text for doubt in doubts if not doubt.yields_to(proof)]

    def doubts(
        self, currency_of: Callable[[str], str | None], opening: Decimal, /
    ) -> Iterator[Doubt]:
        """Yield everything that could make the amounts or the dates wrong, after `read`."""
        if self._is_own_format:
            return
        yield from find_doubts(self.layout)
        yield from self._currencies.doubts(currency_of)
        options, balances, rows = self.options, self.balances, self.movements
        if balances.is_running and not (balances.has_opening or balances.periods[0].opening):
            oldest = rows[0] if (rows[0].day or "") < (rows[-1].day or "") else rows[-1]
            if oldest.balance is None and oldest.row not in self.layout.grid.kept:
                advice = omitting(self.layout, rows, {oldest.row})
                text = f"Row {oldest.row} has the opening balance as its amount, but no balance."
                yield Doubt(f"{text} {advice}", Proof.NONE)
        sums = {row for row in turnover_rows(rows) if row not in self.layout.grid.kept}
        if sums and not total_of(row for row in rows if row.row in sums):
            listed = ",".join(map(str, sorted(sums)))
            advice = omitting(self.layout, rows, sums)
            yield Doubt(
                f"Two rows equal the money in and the money out. {advice} "
                f"If they are payments, pass `--keep-rows {listed}` instead.",
                Proof.NONE,
            )
        elif not balances.is_confirmed:
            yield from self._apparent_balances(opening)
        is_unchecked = options.is_import and self.columns.is_statement and not self.needs_balances
        if is_unchecked and (place := find_balance(self.layout, rows)):
            yield Doubt(
                f"The file has a balance in {place}, so omit --balance none. To use another "
                "balance, add `--closing-balance AMOUNT`.",
                Proof.NONE,
            )

    def warnings(self) -> list[str]:
        """Return the findings that do not stop `submit --file`, which moves no money."""
        texts, symbols = self.questions(), self.layout.money.shared_symbols
        if self.balances.invalid_row:
            texts.append("row {}: {}.".format(*self.balances.invalid_row))
        if symbols and "currency" not in self.columns.roles | self.columns.constants:
            example = SHARED_SYMBOLS[min(symbols)].partition("|")[0]
            texts.append(
                f"several currencies use the symbol {min(symbols)}, so those amounts have no "
                f"currency. To set it, pass `--currency ={example}` or another code."
            )
        return texts

    def totals(self) -> Totals:
        """Return the summary of the file, after `read`."""
        totals = Totals(self.balances, self.options)
        for row in self.movements:
            totals.add(row.amount, row.currency)
        return totals

    @property
    def _is_own_format(self) -> bool:
        """Whether `reconcile --bank-only` wrote the table, which is only a part of a statement."""
        return tuple(self.layout.grid.header.cells) in {IMPORT_COLUMNS, BOOKING_COLUMNS}

    def _closing_question(self, opening: Decimal, *, is_needed: bool) -> str:
        text = (
            "The file has no closing balance that could confirm its amounts. Pass the bank's "
            "balance after the last row as `--closing-balance AMOUNT`."
        )
        # A closing balance on the opposite side, as in a T-account, appears to empty the account.
        is_emptied = opening and not EXACT.add(opening, total_of(self.movements))
        if is_needed or is_emptied or find_balance(self.layout, self.movements):
            return text
        advice = "`--balance none`"
        if self.layout.money.has_plain_signs and not self.options.unsigned:
            advice = (
                "`--balance none --unsigned credit` if a positive amount is money in, or "
                "`--balance none --unsigned debit` if it is money out"
            )
        return f"{text} If there is no such balance, pass {advice}."

    def _apparent_balances(self, opening: Decimal) -> Iterator[Doubt]:
        layout, options = self.layout, self.options
        if self.balances.is_running:
            opening = self.balances.periods[0].opening
        found = apparent_balances(layout, self.movements, opening)
        if not options.moves_money:  # No balance can confirm a plain record.
            found |= layout.labeled.intersection(row.row for row in self.movements)
        if found := {row for row in found if row not in layout.grid.kept}:
            listed = ",".join(map(str, sorted(found)))
            advice = f"If they are payments, pass `--keep-rows {listed}` instead."
            if options.is_import and self.columns.is_statement:
                advice = "Also pass `--closing-balance AMOUNT`, or only that if they are payments."
            omission = omitting(layout, self.movements, found)
            text = f"Some rows appear to be balances or totals. {omission} {advice}"
            yield Doubt(text, shows_balance=True)

    def _titles(self) -> Iterator[Skipped | Fault]:
        grid = self.layout.grid
        for row, cells in grid.titles():
            is_chosen = self.options.header_row or row in grid.skipped
            if resembles_transaction(cells) and used_width(cells) >= grid.width and not is_chosen:
                detail = f"this may be a transaction, but the header is in row {grid.header.row}"
                yield Fault(
                    row, f"{detail}. If it is a title, pass `--header-row {grid.header.row}`"
                )
            else:
                yield Skipped(row, _with_text("above the table", cells))

    def _check_cells(self, row: int, cells: list[str]) -> None:
        grid = self.layout.grid
        for name, cell in zip(self.columns.names, cells, strict=False):
            if isinstance(cell, ErrorCell):
                raise CellError(f"{name}: {cell}")
        count = f"the row has {len(cells)} cells, but the table has {grid.width} columns"
        if len(cells) > len(grid.header.cells) and used_width(cells) > grid.width:
            if split_amount(cells[grid.width - 1]):
                raise CellError(f"{count}. Put quotes around the cells that contain the delimiter")
            raise CellError(f"{count}. If they continue the last column, pass `--extra-cells join`")
        if row in grid.kept:
            return
        if self.layout.short_rows == [row]:  # Some exporters omit the empty cells of many rows.
            raise CellError(f"{count}. If the row is complete, pass `--keep-rows {row}`")
        if not self.options.unsettled and (
            status := self.columns.unsettled_status(grid.padded(cells))
        ):
            raise CellError(
                f"the status is {status!r}. Pass `--unsettled skip` or `--unsettled record`"
            )
        for cell in cells:
            for delimiter in DELIMITERS if "\n" in cell else ():
                parts = cell.replace("\n", delimiter).split(delimiter)
                if cell.count(delimiter) >= grid.width - 1 and resembles_transaction(parts):
                    raise CellError(
                        "a quoted cell appears to contain another row. Remove the stray quote, "
                        f"or pass `--keep-rows {row}` if the row is one transaction"
                    )

    def _add_movement(self, record: Record, cells: list[str]) -> None:
        if record.amount is None:
            return
        money, (value, currency) = self.layout.money, record.amount
        balance = money.balance(cells)
        balance = balance and money.in_major_units(balance, currency)
        net = EXACT.subtract(value, record.fee)
        self.movements.append(Movement(record.row, record.day, record.user, net, currency, balance))
        self._currencies.add(cells, self.movements[-1])

    def _record(self, row: int, cells: list[str]) -> Record:
        columns, options, money = self.columns, self.options, self.layout.money
        for role in ("user", "kind", "id_from"):
            if role in columns.roles and not columns.value(role, cells).strip():
                raise CellError(f"{columns.name(role)} is empty, but {options.flag(role)} needs it")
        payload = {
            key: str(cells[at])
            for at, key in self._keys.items()
            if cells[at] or self.layout.grid.header.cells[at]
        }
        described = list(cells)
        day = None
        amount = money.read(cells) if columns.has_amount else None
        fee = money.fee(cells)
        if amount is not None:
            value, fee = (money.in_major_units(n, amount.currency) for n in (amount.value, fee))
            amount = Amount(value, amount.currency)
            payload["amount"] = f"{EXACT.subtract(amount.value, fee) if fee else amount.value:f}"
            if amount.currency is not None:
                payload["currency"] = amount.currency
            elif "currency" in columns.roles:
                payload.pop("currency", None)
        if self.is_dated:
            at = columns.roles["date"]
            try:
                day, time = self.layout.dates.read(cells[at])
            except CellError as error:
                option = f"--skip-rows {row}" if self.layout.dates.has_dates else "--date none"
                advice = f"Correct it, or pass `{option}`"
                raise CellError(f"{columns.name('date')}: {error}. {advice}") from error
            payload["date"] = day
            described[at] = payload[self._keys.get(at, "date")] = day + time
        for role in ("memo", "reference"):
            if text := columns.value(role, cells).strip():
                payload.setdefault(role, text)
        if options.source:
            payload[SOURCE_KEY] = options.source
        for role in columns.roles.keys() & {"user", "amount", "debit", "credit", "currency"}:
            described[columns.roles[role]] = ""
        user, kind = (columns.value(role, cells).strip() for role in ("user", "kind"))
        reference = str(columns.value("id_from", cells)) or None
        return Record(
            row,
            user,
            kind,
            amount,
            day,
            payload,
            described,
            reference,
            self._identifier(cells),
            fee,
        )

    def _identifier(self, cells: list[str]) -> UUID | None:
        if self._id_at is None or not (cell := cells[self._id_at].strip()):
            return None
        if (identifier := _uuid(cell)) is None:
            raise CellError(
                f"id: {cell!r} is not a UUID. For other references, pass `--id-from id`"
            )
        warn_if_ambiguous(cell)
        return identifier

    def _find_id_column(self) -> int | None:
        """Return the index of a column `id` that contains transaction ids."""
        if self.options.id_from is not None or "id" not in self.columns.names:
            return None
        at = self.columns.names.index("id")
        sample = self.layout.grid.sample
        filled = [cell.strip() for cells in sample for cell in cells[at : at + 1] if cell.strip()]
        return at if not filled or any(map(_uuid, filled)) else None

    def _payload_keys(self) -> dict[int, str]:
        """Return the payload key for each column that is copied to the payload unchanged."""
        columns = self.columns
        moved = ["user", "kind", *["amount"] * (self.options.amount is not None)]
        dropped = {columns.roles.get(role) for role in moved} - {columns.roles.get("id_from")}
        reserved = {role for role in ROLE_KEYS if role in columns.roles | columns.constants}
        reserved |= {"amount"} if columns.has_amount else set()
        keys = {}
        for at, name in enumerate(columns.names):
            if at not in dropped and at != self._id_at:
                is_taken = name == SOURCE_KEY or (
                    name in reserved and columns.roles.get(name) != at
                )
                keys[at] = unused_name(name, columns.names) if is_taken else name
        return keys


def _reading(columns: Columns, options: FileOptions) -> tuple[object, ...]:
    """Return the choices that determine the ids and the amounts of a table's rows."""
    roles = ("date", "amount", "debit", "credit", "sign", "fee", "currency")
    return (
        *map(columns.roles.get, roles),
        options.unsigned == "debit",
        options.units == "minor",
        options.debit_values,
    )


def _uuid(text: str) -> UUID | None:
    try:
        return UUID(text)
    except ValueError:
        return None


def _with_text(reason: str, cells: list[str]) -> str:
    text = " | ".join(" ".join(cell.split()) for cell in cells if cell.strip())
    return f"{reason}: {text[:_SHOWN_CHARACTERS]}{'...' * (len(text) > _SHOWN_CHARACTERS)}"
