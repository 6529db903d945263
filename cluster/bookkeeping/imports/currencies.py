"""Finds the currencies that a table states for its amounts, outside its one currency column.

Such a currency never changes how a row is read, so the row's id stays the same. It must agree with
the currency that is booked, unless it belongs to the original amount of a converted payment.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from itertools import pairwise, product
from string import digits
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.amounts import SHARED_SYMBOLS, currency_code, split_amount
from bitnexus.cluster.bookkeeping.imports.arithmetic import number
from bitnexus.cluster.bookkeeping.imports.header import split_unit, usual_role
from bitnexus.cluster.bookkeeping.imports.names import CREDIT_WORDS, DEBIT_WORDS, USUAL_NAMES, fold
from bitnexus.cluster.bookkeeping.imports.rows import CurrencyCell
from bitnexus.consensus.currencies import DECIMALS

FOREIGN_AMOUNT: Final = re.compile(r"(foreign|original|local|fremd|ursprung).*(amount|betrag)")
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
_NUMERIC_CODE: Final = re.compile(r" *[0-9]{3} *")
_NUMBERS: Final = dict(
    re.findall(
        r"(\d+) (\w+)",
        "036 AUD 124 CAD 156 CNY 203 CZK 208 DKK 344 HKD 348 HUF 356 INR 392 JPY 484 MXN 554 NZD "
        "578 NOK 643 RUB 702 SGD 710 ZAR 752 SEK 756 CHF 826 GBP 840 USD 946 RON 949 TRY 978 EUR "
        "980 UAH 985 PLN 986 BRL",
    )
)
"""The ISO 4217 numbers of common currencies. Other numbers are reported as unknown text."""
_NAME_PART: Final = re.compile(r"[^\s_()\[\],:;]+")
_ROLE_WORDS: Final = {
    "amount": set[str](),
    "debit": {*USUAL_NAMES["debit"], *DEBIT_WORDS},
    "credit": {*USUAL_NAMES["credit"], *CREDIT_WORDS},
    "fee": {*USUAL_NAMES["fee"]},
}
_SIDES: Final = ("debit", "credit")
_MAX_SUMMARY_ROWS: Final = 2
"""An opening and a closing row can have an amount without a currency."""
_SHOWN_CHARACTERS: Final = 20
_WORDS: Final = frozenset({"TOP", "ALL"})
"""The codes that are more likely words in a name such as `TOP UP`."""


class StatedCurrency(NamedTuple):
    """A currency that the file gives to an amount of a row."""

    code: str
    """An ISO 4217 code, a symbol that several currencies share, or unknown text."""
    source: str
    """The place in the file, such as `column 'Debit currency'`."""
    is_certain: bool
    """Whether the code can select the row, because it certainly belongs to the booked amount."""
    is_fee: bool = False
    column: int | None = None
    """The index of the source, if it is a column of currencies."""
    cell: str = ""
    """The text in that column."""

    def contradicts(self, booked: str) -> bool:
        """Return whether the amount would be booked in another currency."""
        if self.code in SHARED_SYMBOLS:
            return not re.fullmatch(SHARED_SYMBOLS[self.code], booked)
        if booked not in DECIMALS:  # An asset such as USDC can be stated in its pegged currency.
            return self.code not in booked
        return self.code != booked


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
        self._names = names
        self._sample = sample
        self._amounts = {role: roles[role] for role in _ROLE_WORDS if role in roles}
        self._units = {role: self._unit(at) for role, at in self._amounts.items()}
        self._named = {at for at, name in enumerate(names) if _stem(name) is not None}
        """The columns with a word for a currency in their names."""
        self._other_amounts = [
            at for at in range(len(names)) if at not in roles.values() and self._has_amounts(at)
        ]
        self._is_converted = False
        free = [at for at in range(len(names)) if at in unassigned or at == roles.get("currency")]
        self.amount_roles = {
            at: role for at, role in product(free, self._amounts) if self._is_named(at, role)
        }
        """For each column that has the currency of a booked amount, that amount's role."""
        coded = [at for at in free if not self._cells(at) or self._is_mostly(at, _code_or_number)]
        self.originals = {
            at: others
            for at in coded
            if at not in self.amount_roles
            if (others := [other for other in self._other_amounts if self._is_original(at, other)])
        }
        """For each column with the currency before a conversion, the columns of its amounts."""
        if sum(role != "fee" for role in self.amount_roles.values()) < len(_SIDES):
            pair = self._pair([at for at in coded if at not in self.originals])
            self.amount_roles = pair | self.amount_roles
        has_unit = any(
            unit and unit.is_certain for role, unit in self._units.items() if role != "fee"
        )
        self._unexplained = [
            at
            for at in free
            if at in coded or usual_role(names[at]) == "currency"
            if at not in self.amount_roles and at != roles.get("currency")
            if not has_unit or usual_role(names[at]) == "currency"
        ]
        self._numbered = {at for at in coded if self._has_several_currencies(at)}
        self.billing_columns = [
            at
            for at in self._unexplained
            if self.is_per_amount and self._cells(at) and at in coded and at not in self.originals
        ]
        """The columns, such as `Ccy`, that may have the currency to which amounts are converted."""

    @property
    def is_per_amount(self) -> bool:
        """Whether the currency of a row is in a column of its amount, or in that amount's name."""
        units = {self._units[role] for role in _SIDES if self._units.get(role)}
        has_column = any(role != "fee" for role in self.amount_roles.values())
        return has_column or len({unit.code for unit in units if unit}) > 1

    def is_original(self, at: int | None) -> bool:
        """Return whether a column may have the currency of a payment before its conversion."""
        if at is None or at in self.amount_roles:
            return False
        return at in self.originals or _ORIGINAL.search(fold(self._names[at])) is not None

    def weigh_balance(self, confirmed: Sequence[list[str]]) -> None:
        """Disregard the columns whose currencies differ among the rows of one running balance."""
        if len({tuple(self.codes(cells)) for cells in confirmed} - {()}) > 1:
            self._is_converted = True

    def codes(self, cells: list[str]) -> list[str]:
        """Return the different currencies that a row certainly states for its amount."""
        stated = (found for role in self._amounts for found in self._stated_for(role, cells))
        codes = (found.code for found in stated if found.is_certain and not found.is_fee)
        return list(dict.fromkeys(codes))

    def stated(self, cells: list[str]) -> Iterator[StatedCurrency]:
        """Yield the currencies that a row states or may state for its amount and its fee."""
        for role in self._amounts:
            yield from self._stated_for(role, cells)
        for at in self._unexplained:
            code = None if cells[at].istitle() else currency_code(cells[at])  # `Bob` is a name.
            if at in self._named or (at in self._numbered and cells[at].strip() in _NUMBERS):
                code = _stated_code(cells[at])
            if code and not any(
                self._differs(other, cells) for other in self.originals.get(at, ())
            ):
                source = self._source(at)
                yield StatedCurrency(code, source, is_certain=False, column=at, cell=cells[at])

    def _stated_for(self, role: str, cells: list[str]) -> Iterator[StatedCurrency]:
        amount_at = self._amounts[role]
        written = split_amount(cells[amount_at])
        if written is None or written.is_zero:
            return
        is_fee = role == "fee"
        is_code = written.symbol not in {"", *SHARED_SYMBOLS}
        if written.symbol:
            yield StatedCurrency(written.symbol, self._source(amount_at), is_code, is_fee=is_fee)
        if is_fee and isinstance(fee := cells[amount_at], CurrencyCell):  # A format may be stale.
            yield StatedCurrency(fee.symbol, self._source(amount_at), is_certain=False, is_fee=True)
        unit = self._units[role]
        if unit and not is_code:  # A cell is more specific than the name of its column.
            yield unit._replace(is_fee=True) if is_fee else unit
        decides = not (unit and unit.is_certain)
        for at, amount_role in () if self._is_converted else self.amount_roles.items():
            if amount_role == role and (text := cells[at].strip(" -")):
                yield StatedCurrency(
                    _stated_code(text),
                    self._source(at),
                    is_certain=decides and currency_code(text) is not None,
                    is_fee=is_fee,
                    column=at,
                    cell=text,
                )

    def _unit(self, at: int) -> StatedCurrency | None:
        """Return the currency in a column's name."""
        unit = split_unit(self._names[at])[1]
        parts = (part for part in _NAME_PART.findall(self._names[at]) if part == part.upper())
        code = unit or next(
            (code for code in map(_code, parts) if code and code not in _WORDS), None
        )
        return StatedCurrency(code, self._source(at), is_certain=bool(unit)) if code else None

    def _has_several_currencies(self, at: int) -> bool:
        """Return whether a column has only currencies, which may be numbers, and more than one."""
        codes = {_stated_code(cell) for cell in self._cells(at)}
        return len(codes) > 1 and codes <= DECIMALS.keys()

    def _has_amounts(self, at: int) -> bool:
        if at in self._named and self._is_mostly(at, _NUMERIC_CODE.fullmatch):
            return False
        role = usual_role(self._names[at])
        return role not in {"fee", "balance"} and self._is_mostly(at, split_amount)

    def _is_named(self, at: int, role: str) -> bool:
        """Return whether a column is named after an amount, as `Debit currency` is."""
        if not (stem := _stem(self._names[at])) or at in self._other_amounts:
            return False
        taken = {word for other in self._other_amounts for word in self._name_stems(other)}
        words = self._name_stems(self._amounts[role]) | (_ROLE_WORDS[role] - taken)
        return not words.isdisjoint({stem, stem.removesuffix("s")})  # as in `Belastungswährung`

    def _is_original(self, at: int, other: int) -> bool:
        """Return whether a column belongs to another amount, which differs in some row."""
        prefix = re.split("debit|credit", fold(self._names[other]))[0]  # as in `Gross Debit`
        is_named = _stem(self._names[at]) in {prefix, *self._name_stems(other)} - {""} or all(
            _ORIGINAL.search(fold(self._names[column])) for column in (at, other)
        )
        follows = at == other + 1 and FOREIGN_AMOUNT.match(fold(self._names[other])) is not None
        return (is_named or follows) and any(self._differs(other, cells) for cells in self._sample)

    def _differs(self, other: int, cells: list[str]) -> bool:
        """Return whether a row has an amount in a column, and books another amount."""
        size = _size(cells[other])
        return bool(size) and all(size != _size(cells[at]) for at in self._amounts.values())

    def _name_stems(self, at: int) -> set[str]:
        """Return the name of a column of amounts, with and without the word `amount`."""
        name = fold(split_unit(self._names[at])[0])
        return {name, _AMOUNT_WORD.sub("", name)}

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
                # Unlike `Ccy` and `Ccy (2)`, `Card currency` and `Account currency` are no pair.
                names = {fold(self._names[at]).rstrip(digits) for at in pair}
                if len(names) == 1:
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
        filled = sum(bool(_code_or_number(cells[at])) for cells in rows)
        return len(rows) - filled <= min(filled, _MAX_SUMMARY_ROWS)

    def _is_mostly(self, at: int, test: Callable[[str], object]) -> bool:
        cells = self._cells(at)
        return 2 * sum(1 for cell in cells if test(cell)) > len(cells)

    def _cells(self, at: int) -> list[str]:
        return [cells[at] for cells in self._sample if cells[at].strip(" -")]

    def _source(self, at: int) -> str:
        name = self._names[at]
        return name if name == f"column {at + 1}" else f"column {name!r}"


def title_currency(cells: list[str]) -> str | None:
    """Return the code in a row above the table, such as `Currency: USD` or `Amounts in USD`."""
    parts: list[str] = _NAME_PART.findall(" ".join(cells))
    for word, code in pairwise(parts):
        if code in DECIMALS and (word == "in" or _stem(word) is not None):
            return code
    return None


def _stem(name: str) -> str | None:
    """Return a column's name without its word for a currency, or None if it has no such word."""
    stem, count = _CURRENCY_WORD.subn("", fold(name))
    return stem if count else None


def _code(cell: str) -> str | None:
    symbol = cell.strip().upper().removesuffix(".")
    return currency_code(cell) or (symbol if symbol in SHARED_SYMBOLS else None)


def _code_or_number(cell: str) -> str | None:
    """Also accept a number of ISO 4217, such as 840."""
    return cell.strip() if _NUMERIC_CODE.fullmatch(cell) else _code(cell)


def _stated_code(cell: str) -> str:
    """Return the code in a cell that is known to hold a currency, or else the cell's text."""
    text = cell.strip(" -")
    return _code(text) or _NUMBERS.get(text) or text.upper()[:_SHOWN_CHARACTERS]


def _size(cell: str) -> Decimal | None:
    value = number(cell, None)
    return value and value.copy_abs()
