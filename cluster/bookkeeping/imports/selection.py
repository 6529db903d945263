"""Selects the rows of one account and one currency."""

import shlex
from collections.abc import Iterable
from typing import Final

from bitnexus.cluster.bookkeeping.imports.amounts import currency_code, split_amount
from bitnexus.cluster.bookkeeping.imports.columns import AMOUNT_ROLES, Columns
from bitnexus.cluster.bookkeeping.imports.errors import QuestionError, TableError
from bitnexus.cluster.bookkeeping.imports.header import typed_name
from bitnexus.cluster.bookkeeping.imports.options import FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import CurrencyCell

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

    def rejected_values(self, cells: list[str]) -> list[str]:
        """Return the values of a row that fail their conditions."""
        rejected = []
        for at, wanted in self._wanted.items():
            codes = self._columns.currencies.codes(cells) if at in self._currency_keys else []
            value = self._value(at, cells)
            values = codes or [value]
            if codes and at is None and _comparable(value) in wanted:
                # The amount may be converted. `currency_check` asks about such a row.
                values += [cells[other] for other in self._columns.currencies.billing_columns]
            if wanted.isdisjoint(map(_comparable, values)):
                rejected.append(values[0])
        return rejected

    def uses(self, at: int | None) -> bool:
        """Return whether a condition applies to a column."""
        return at in self._wanted

    def choices(self, at: int | None, rows: Iterable[list[str]]) -> str:
        """Return a `--where` for each value of a column."""
        conditions = self._conditions(at, rows)[:_SHOWN_VALUES]
        return " or ".join(f"`--where {shlex.quote(text[:200])}`" for text in conditions)

    def check_currencies(self, rows: list[list[str]], codes: Iterable[str | None]) -> None:
        """Raise QuestionError if the rows of a statement are read in several currencies."""
        found = sorted(set(filter(None, codes)))[:_SHOWN_VALUES]
        if len(found) <= 1:
            return
        at = self._columns.roles.get("currency")
        choices, first = self.choices(at, rows), self._conditions(at, rows)[0]
        if self._columns.currencies.is_per_amount:
            options = (f"`--currency ={code} --where currency={code}`" for code in found)
            choices, first = " or ".join(options), f"currency={found[0]}"
        raise QuestionError(
            f"The file has rows of several currencies. Select this account's rows with {choices}.",
            where=tuple(dict.fromkeys([*(self._options.where or ()), first])),
        )

    def _selects_by_amount(self, at: int | None) -> bool:
        """Return whether `--where currency=CODE` compares the currency of each row's amount.

        A separate currency column takes precedence, because the amount's column may have the
        currency before a conversion.
        """
        currencies = self._columns.currencies
        is_separate = at is not None and at not in currencies.amount_roles
        return currencies.is_per_amount and not is_separate

    def _conditions(self, at: int | None, rows: Iterable[list[str]]) -> list[str]:
        name = "currency" if at is None else self._columns.selector(at)
        values = dict.fromkeys(self._value(at, cells) for cells in rows)
        return [f"{name}={value}" for value in values if value]

    def _value(self, at: int | None, cells: list[str]) -> str:
        if at is not None:
            return " ".join(cells[at].split())
        for cell in (self._columns.value(role, cells) for role in AMOUNT_ROLES):
            written = cell if isinstance(cell, CurrencyCell) else split_amount(cell)
            if written and written.symbol:
                return written.symbol
        return self._columns.value("currency", cells)


def _comparable(value: str) -> str:
    return currency_code(value) or typed_name(value)
