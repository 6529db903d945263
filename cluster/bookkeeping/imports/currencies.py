"""Finds the currencies that a table states for its amounts, outside its one currency column.

Such a currency never changes how a row is read, so the row's id stays the same. It must agree with
the currency that is booked. If a column may hold the original currency of a card payment instead,
a difference causes only a warning.
"""

from __future__ import annotations

import re
from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.amounts import SHARED_SYMBOLS, currency_code, split_amount
from bitnexus.cluster.bookkeeping.imports.arithmetic import number
from bitnexus.cluster.bookkeeping.imports.header import is_money, split_unit, usual_role
from bitnexus.cluster.bookkeeping.imports.names import CREDIT_WORDS, DEBIT_WORDS, USUAL_NAMES, fold

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from decimal import Decimal

_CURRENCY_WORD: Final = re.compile(
    r"currency(code)?|ccy|curr?$|wa?e?hrung|whg|devise(d[eu]|d(?=o))?|monnaie|moneda|moeda|divisa"
    r"|valuta|waluta|munt(soort)?|валюта|币种|货币|通貨"
)
_AMOUNT_WORD: Final = re.compile(
    r"amount|amt|betrag|montant(d[eu]|d(?=o))?|import[eo]|bedrag|сумма|金额|金額"
)
_ORIGINAL: Final = re.compile(
    r"orig|foreign|purchase|fremd|ursprung|etrang|extranj|ester[ao]|vreemd|oorspr"
)
_ROLE_WORDS: Final = {
    "amount": {*USUAL_NAMES["amount"]},
    "debit": {*USUAL_NAMES["debit"], *DEBIT_WORDS},
    "credit": {*USUAL_NAMES["credit"], *CREDIT_WORDS},
    "fee": {*USUAL_NAMES["fee"]},
}
_SIDES: Final = ("debit", "credit")
_MAX_SUMMARY_ROWS: Final = 2
"""An opening and a closing row can have an amount without a currency."""
_SHOWN_CHARACTERS: Final = 20


class StatedCurrency(NamedTuple):
    """A currency that the file gives to an amount of a row."""

    code: str
    """An ISO 4217 code, a symbol that several currencies share, or unknown text."""
    source: str
    """The place in the file, such as `column 'Debit currency'`."""
    is_certain: bool
    can_be_ignored: bool = False
    """Whether `--ignore-columns` can name the source."""

    def contradicts(self, booked: str) -> bool:
        """Return whether the amount would be booked in another currency."""
        if self.code in SHARED_SYMBOLS:
            return not re.fullmatch(SHARED_SYMBOLS[self.code], booked)
        return self.code != booked

    def describe(self, booked: str) -> str:
        """Return the contradiction and the options that resolve it."""
        text = f"{self.source} gives the currency {self.code}, but the row is read as {booked}. "
        if self.is_certain:
            text += (
                f"Import it into an account in {self.code}, or omit it with `--currency ={booked} "
                f"--where currency={booked}` or `--skip-rows ROWS`"
            )
        else:
            text += "Check the currency of such rows"
        if self.can_be_ignored:
            text += f". If the amounts are in {booked}, add the column to `--ignore-columns`"
        return text


class CurrencyColumns:
    """The columns of currencies, and the amounts to which they belong."""

    def __init__(
        self,
        names: Sequence[str],
        roles: Mapping[str, int],
        unassigned: Sequence[int],
        sample: Sequence[list[str]],
    ) -> None:
        """`sample` has the first rows of the table."""
        self._names, self._sample = names, sample
        self._amounts = {role: roles[role] for role in _ROLE_WORDS if role in roles}
        self._units = {role: split_unit(names[at])[1] for role, at in self._amounts.items()}
        self._other_amounts = {
            at
            for at in set(range(len(names))) - set(roles.values())
            if usual_role(names[at]) not in {"fee", "balance"} and self._is_mostly(at, split_amount)
        }
        free = [at for at in range(len(names)) if at in unassigned or at == roles.get("currency")]
        self.own = {
            at: role for at, role in product(free, self._amounts) if self._is_named(at, role)
        }
        """The role, such as `debit`, of the amounts whose currency a column has."""
        coded = [at for at in free if not self._cells(at) or self._is_mostly(at, _code)]
        self.original = {at for at in coded if at not in self.own and self._is_original(at)}
        """The columns whose names show that they belong to an amount that is not booked."""
        others = [at for at in coded if at not in self.original]
        if not self.is_split:
            self.own = self._pair(others) | self.own
        self._doubtful = [
            at for at in others if at not in self.own and not self._is_beside_other(at)
        ]
        if any(unit for role, unit in self._units.items() if role != "fee"):
            self._doubtful = []  # A name such as `Amount (EUR)` decides.

    @property
    def is_split(self) -> bool:
        """Whether the debits and the credits each have a column of currencies."""
        return sum(role != "fee" for role in self.own.values()) > 1

    def is_converted(self, at: int) -> bool:
        """Return whether a column belongs to original amounts that differ from the booked ones."""
        booked = self._amounts.values()
        return at in self.original and any(
            _size(cells[other]) not in {None, *(_size(cells[one]) for one in booked)}
            for other, cells in product(self._other_amounts & {at - 1, at + 1}, self._sample)
            if is_money(cells[other])
        )

    def dismiss_varying(self, rows: Sequence[list[str]]) -> None:
        """Stop reading the columns that differ among rows which one running balance confirms."""
        if len({tuple(self.codes(cells)) for cells in rows}) > 1:
            self.own = {}
        self._doubtful = [at for at in self._doubtful if len({one[at] for one in rows}) <= 1]

    def codes(self, cells: list[str]) -> list[str]:
        """Return the different currencies that a row certainly states for its amount."""
        stated = (one for role in self._amounts if role != "fee" for one in self._of(role, cells))
        return list(dict.fromkeys(one.code for one in stated if one.is_certain))

    def stated(self, cells: list[str]) -> Iterator[StatedCurrency]:
        """Yield the currencies that a row states or may state for its amount and its fee."""
        for role in self._amounts:
            yield from self._of(role, cells)
        for at in self._doubtful:
            is_word = cells[at].istitle() and _stem(self._names[at]) is None  # such as `Bob`
            if (code := currency_code(cells[at])) and not is_word:
                yield StatedCurrency(code, self._source(at), is_certain=False, can_be_ignored=True)

    def _of(self, role: str, cells: list[str]) -> Iterator[StatedCurrency]:
        amount_at = self._amounts[role]
        written = split_amount(cells[amount_at])
        if written is None or written.is_zero:
            return
        is_code = written.symbol not in {"", *SHARED_SYMBOLS}
        if written.symbol:
            yield StatedCurrency(written.symbol, self._source(amount_at), is_code)
        if unit := self._units[role]:
            if not is_code:  # A cell is more specific than the name of its column.
                yield StatedCurrency(unit, self._source(amount_at), is_certain=True)
            return
        for at, own_role in self.own.items():
            if own_role == role and (text := cells[at].strip(" -")):
                code = _code(text) or text.upper()[:_SHOWN_CHARACTERS]
                is_certain = currency_code(text) is not None
                yield StatedCurrency(code, self._source(at), is_certain, can_be_ignored=True)

    def _is_named(self, at: int, role: str) -> bool:
        """Return whether a column is named after an amount, as `Debit currency` is."""
        if not (stem := _stem(self._names[at])) or at in self._other_amounts:
            return False
        name = fold(self._names[self._amounts[role]])
        words = {name, _AMOUNT_WORD.sub("", name)}
        if role != "amount" or name in _ROLE_WORDS[role]:
            words |= _ROLE_WORDS[role] - self._other_stems()
        return not words.isdisjoint({stem, stem.removesuffix("s")})  # as in `Belastungswährung`

    def _is_original(self, at: int) -> bool:
        if _ORIGINAL.search(fold(self._names[at])):
            booked = (fold(self._names[one]) for one in self._amounts.values())
            return not any(map(_ORIGINAL.search, booked))
        return _stem(self._names[at]) in self._other_stems() - {""}

    def _other_stems(self) -> set[str]:
        """Return the names of the amounts without a role, with and without the word `amount`."""
        names = {fold(self._names[at]) for at in self._other_amounts}
        return names | {_AMOUNT_WORD.sub("", name) for name in names}

    def _pair(self, candidates: list[int]) -> dict[int, str]:
        """Find the currencies of the debits and of the credits by their places or their gaps."""
        if "amount" in self._amounts:
            words = _ROLE_WORDS["debit"] | _ROLE_WORDS["credit"]
            named = [at for at in candidates if _stem(self._names[at]) in words]
            filled = (sum(bool(_code(cells[at])) for at in named) for cells in self._sample)
            is_pair = len(named) == len(_SIDES) and max(filled, default=0) <= 1
            return dict.fromkeys(named, "amount") if is_pair else {}
        if not self._amounts.keys() >= set(_SIDES):
            return {}
        for step in (1, -1):
            pair = {self._amounts[role] + step: role for role in _SIDES}
            if all(at in candidates and self._covers(at, role) for at, role in pair.items()):
                return pair
        found = {
            at: role
            for (role, other), at in product((_SIDES, _SIDES[::-1]), candidates)
            if self._cells(at) and self._covers(at, role) and not self._covers(at, other)
        }
        return found if set(found.values()) == set(_SIDES) else {}

    def _covers(self, at: int, role: str) -> bool:
        """Return whether a column has a currency for nearly all amounts of a role."""
        rows = [cells for cells in self._sample if _size(cells[self._amounts[role]])]
        filled = sum(bool(_code(cells[at])) for cells in rows)
        return len(rows) - filled <= min(filled, _MAX_SUMMARY_ROWS)

    def _is_beside_other(self, at: int) -> bool:
        """Return whether a column is next to another amount, and does not follow the booked one."""
        others = self._other_amounts & {at - 1, at + 1}
        has_money = any(self._is_mostly(one, is_money) for one in others)
        return has_money and at - 1 not in self._amounts.values()

    def _is_mostly(self, at: int, test: Callable[[str], object]) -> bool:
        cells = self._cells(at)
        return 2 * sum(1 for cell in cells if test(cell)) > len(cells)

    def _cells(self, at: int) -> list[str]:
        return [cells[at] for cells in self._sample if cells[at].strip(" -")]

    def _source(self, at: int) -> str:
        name = self._names[at]
        return name if name == f"column {at + 1}" else f"column {name!r}"


def title_currency(cells: list[str]) -> str | None:
    """Return the code in a row above the table, such as `Currency: USD`."""
    parts = [part.strip() for cell in cells for part in cell.split(":") if part.strip()]
    is_named = len(parts) > 1 and usual_role(parts[0]) == "currency"
    return currency_code(parts[1]) if is_named else None


def _stem(name: str) -> str | None:
    """Return a column's name without its word for a currency, or None if it has no such word."""
    stem, count = _CURRENCY_WORD.subn("", fold(name))
    return stem if count else None


def _code(cell: str) -> str | None:
    symbol = cell.strip().upper().removesuffix(".")
    return currency_code(cell) or (symbol if symbol in SHARED_SYMBOLS else None)


def _size(cell: str) -> Decimal | None:
    value = number(cell, None)
    return value and value.copy_abs()
