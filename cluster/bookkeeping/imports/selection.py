"""Selects the rows of one account and one currency, and detects a table that needs a selection."""

import shlex
from collections.abc import Iterable
from typing import Final

from bitnexus.cluster.bookkeeping.imports.amounts import currency_code, split_amount
from bitnexus.cluster.bookkeeping.imports.columns import AMOUNT_ROLES, Columns
from bitnexus.cluster.bookkeeping.imports.errors import QuestionError, TableError
from bitnexus.cluster.bookkeeping.imports.header import typed_name
from bitnexus.cluster.bookkeeping.imports.names import (
    ACCOUNT_NAMES,
    SOURCE_NAMES,
    TARGET_NAMES,
    fold,
)
from bitnexus.cluster.bookkeeping.imports.options import FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import CurrencyCell, HiddenRow, Row

HIDDEN: Final = "hidden"
"""Stands for the hidden rows of a sheet in `--skip-rows` and `--keep-rows`."""
NOT_SELECTED: Final = "not selected by --where"
_SHOWN_VALUES: Final = 8


class RowFilter:
    """The conditions of `--where`. The column None stands for the currency in the amount."""

    def __init__(self, columns: Columns, options: FileOptions) -> None:
        """Raises TableError if a condition names no column."""
        self._columns, self._options = columns, options
        self._wanted: dict[int | None, set[str]] = {}
        self._currency_keys: set[int | None] = set()
        """The keys of `_wanted` for which the currency of a row's amount takes precedence."""
        for condition in options.where or ():
            name, sign, value = condition.partition("=")
            if not sign:
                raise TableError(f"--where {condition}: expected COLUMN=VALUE")
            is_role = name == "currency" and name not in map(typed_name, columns.names)
            at = columns.roles.get(name) if is_role else columns.find("where", name)
            if name == "currency" and self._selects_by_amount(at):
                self._currency_keys.add(at)
            self._wanted.setdefault(at, set()).add(_comparable(value))
        self.assumes_currency = bool(self._currency_keys) and "currency" in columns.constants
        """Whether a row that states no currency is selected, and read in the selected currency."""

    def rejected_values(self, cells: list[str]) -> list[str]:
        """Return the values of a row that fail their conditions."""
        return list(self._rejections(cells).values())

    def omits_own_currency(self, cells: list[str]) -> bool:
        """Return whether a rejected row fails only conditions that its amount's currency meets."""
        stated = self._columns.currencies.stated(cells)
        codes = {
            found.code
            for found in stated
            if found.is_certain and not (found.is_fee or found.column_number)
        }
        return all(codes & self._wanted[at] for at in self._rejections(cells))

    def _rejections(self, cells: list[str]) -> dict[int | None, str]:
        rejected = {}
        for at, wanted in self._wanted.items():
            codes = self._columns.currencies.codes(cells) if at in self._currency_keys else []
            value = self._value(at, cells)
            values = codes or [value]
            if codes and at is None and _comparable(value) in wanted:
                # The amount may be converted. The row checks stop the import at such a row.
                values += [cells[other] for other in self._columns.currencies.billing_columns]
            if wanted.isdisjoint(map(_comparable, values)):
                rejected[at] = values[0]
        return rejected

    def question(
        self,
        rows: list[Row],
        currencies: set[str | None],
        *,
        outgoing: list[list[str]],
        is_confirmed: bool,
    ) -> QuestionError | None:
        """Return a question if the rows may not all belong to the account.

        `outgoing` has the cells of rows with money out.
        `is_confirmed` is true if one running balance covers the rows.
        """
        columns, options = self._columns, self._options
        if columns.is_statement and options.moves_money and len(currencies - {None}) > 1:
            if not columns.currencies.is_per_amount:
                return self._choice("currencies", columns.roles.get("currency"), rows, "")
            # With a constant and such a selection, the row checks report a foreign amount.
            if "currency" not in columns.constants or not self._selects_by_other_column():
                return self._currency_choice(sorted(filter(None, currencies)), rows)
        if is_confirmed:
            return None
        if columns.is_statement and (at := self._account_column(rows, outgoing)) is not None:
            ignore = f"`--ignore-columns {shlex.quote(self._name(at))}`"
            advice = f" If the column names the payers, pass {ignore} to read all rows."
            return self._choice("accounts", at, rows, advice)
        hidden = [row for row, cells in rows if isinstance(cells, HiddenRow)]
        if hidden and not lists_hidden(options.keep_rows):
            return QuestionError(
                f"The sheet has hidden rows, such as row {hidden[0]}. Select rows with `--where "
                f"COLUMN=VALUE`, or pass `--skip-rows {HIDDEN}` or `--keep-rows {HIDDEN}`.",
                skip_rows=",".join(filter(None, [options.skip_rows, HIDDEN])),
            )
        return None

    def _selects_by_amount(self, at: int | None) -> bool:
        """Return whether `--where currency=CODE` compares the currency of each row's amount.

        A separate currency column takes precedence, because the amount's column may have the
        currency before a conversion.
        """
        currencies = self._columns.currencies
        is_separate = at is not None and at not in currencies.amount_roles
        return currencies.is_per_amount and not is_separate

    def _selects_by_other_column(self) -> bool:
        """Return whether a currency column can select a row whose amount has another currency."""
        currencies = self._columns.currencies
        if currencies.separate_at is not None:
            return currencies.separate_at in self._wanted
        return None in self._currency_keys and bool(currencies.billing_columns)

    def _account_column(self, rows: list[Row], outgoing: list[list[str]]) -> int | None:
        """Return the likeliest column of account numbers, if it has several values."""
        columns = self._columns
        places = {fold(name): at for at, name in enumerate(columns.names)}
        for at in (places[name] for name in ACCOUNT_NAMES if name in places):
            values = {typed_name(cells[at]) for _, cells in rows} - {""}
            if len(values) == 1 or at in self._wanted:
                return None
            if values and at in columns.unassigned():
                return at
            if values:
                break
        return self._source_column(places, rows, outgoing)

    def _source_column(
        self, places: dict[str, int], rows: list[Row], outgoing: list[list[str]]
    ) -> int | None:
        """Return a column such as `Source Account` if no account is a party to every row."""
        sources = [places[name] for name in SOURCE_NAMES if name in places]
        if not sources or any(at in self._wanted for at in sources):
            return None
        sides = [sources[0], *(places[name] for name in TARGET_NAMES if name in places)]
        parties = [{typed_name(cells[at]) for at in sides} - {""} for _, cells in rows]
        # A partly filled column names the payers, unless several sources pay out.
        paying = {typed_name(cells[sources[0]]) for cells in outgoing} - {""}
        is_mixed = (all(parties) or len(paying) > 1) and not set.intersection(*parties)
        return sources[0] if is_mixed and sources[0] in self._columns.unassigned() else None

    def _currency_choice(self, codes: list[str], rows: list[Row]) -> QuestionError:
        """Ask for a currency. `--where` alone would not give a new account its currency."""
        columns = self._columns
        choices = (
            f"`--currency ={code} --where currency={code}`" for code in codes[:_SHOWN_VALUES]
        )
        advice = "".join(
            f" If column {columns.names[at]!r} has the original currencies of converted amounts, "
            "add it to `--ignore-columns`."
            for at, role in columns.currencies.amount_roles.items()
            if role != "fee" and at in columns.unassigned()
            if len({self._value(at, cells) for _, cells in rows} - {""}) > 1
        )
        return QuestionError(
            "The file has rows of several currencies. Select the rows of this account with "
            f"{' or '.join(choices)}.{advice}",
            currency=f"={codes[0]}",
            where=tuple(dict.fromkeys([*(self._options.where or ()), f"currency={codes[0]}"])),
        )

    def _choice(self, noun: str, at: int | None, rows: Iterable[Row], advice: str) -> QuestionError:
        values = dict.fromkeys(filter(None, (self._value(at, cells) for _, cells in rows)))
        conditions = [f"{self._name(at)}={value}" for value in values]
        choices = (f"`--where {shlex.quote(one[:200])}`" for one in conditions[:_SHOWN_VALUES])
        return QuestionError(
            f"The file has rows of several {noun}. Select the rows of this account with "
            f"{' or '.join(choices)}.{advice}",
            where=tuple(dict.fromkeys([*(self._options.where or ()), *conditions[:1]])),
        )

    def _name(self, at: int | None) -> str:
        if at is None:
            return "currency"
        name = self._columns.names[at]
        return name if name.isprintable() and set(name).isdisjoint("=,") else str(at + 1)

    def _value(self, at: int | None, cells: list[str]) -> str:
        if at is not None:
            return " ".join(cells[at].split())
        for cell in (self._columns.value(role, cells) for role in AMOUNT_ROLES):
            written = cell if isinstance(cell, CurrencyCell) else split_amount(cell)
            if written and written.symbol:
                return written.symbol
        return self._columns.value("currency", cells)


def lists_hidden(ranges: str | None) -> bool:
    """Return whether the value of `--skip-rows` or `--keep-rows` includes the hidden rows."""
    return HIDDEN in map(str.strip, (ranges or "").split(","))


def _comparable(value: str) -> str:
    return currency_code(value) or typed_name(value)
