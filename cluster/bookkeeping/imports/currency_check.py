"""Compares the currencies that a table states for its rows with the currency that is booked."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from itertools import islice
from typing import Final

from bitnexus.cluster.bookkeeping.imports.amounts import SHARED_SYMBOLS
from bitnexus.cluster.bookkeeping.imports.balances import Movement
from bitnexus.cluster.bookkeeping.imports.currencies import StatedCurrency, title_currency
from bitnexus.cluster.bookkeeping.imports.errors import Doubt, Proof
from bitnexus.cluster.bookkeeping.imports.header import split_unit
from bitnexus.cluster.bookkeeping.imports.layout import Layout
from bitnexus.consensus.currencies import DECIMALS
from bitnexus.node.protocol.amounts import EXACT

_SHOWN: Final = 5


class CurrencyCheck:
    """The currencies that the valid rows of a table state."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._columns = columns = layout.columns
        self._rows = 0
        self._stated: Counter[tuple[str, str | None, StatedCurrency]] = Counter()
        """How many rows have each account, currency as read, and stated currency."""
        self._sums: defaultdict[str, Decimal] = defaultdict(Decimal)
        self._headings = [
            StatedCurrency(code, f"row {row}", is_certain=False)
            for row, cells in layout.grid.titles()
            if row not in layout.grid.skipped and (code := title_currency(cells))
        ]
        if unit := split_unit(name := columns.name("balance"))[1]:
            self._headings.append(StatedCurrency(unit, f"column {name!r}", is_certain=False))

    def add(self, cells: list[str], row: Movement) -> None:
        """Add a row. If it has no currency, it is read in its account's currency."""
        currency = row.currency
        self._rows += 1
        stated = list(self._columns.currencies.stated(cells))
        if "currency" not in self._columns.roles and not any(found.is_certain for found in stated):
            stated += self._headings
        if currency and currency not in DECIMALS:  # A named asset, such as DAI, can use any symbol.
            stated = [found for found in stated if found.code not in SHARED_SYMBOLS]
        for found in stated:
            self._stated[row.user, currency, found] += 1
            self._sums[found.code] = EXACT.add(self._sums[found.code], row.amount)

    def doubts(self, currency_of: Callable[[str], str | None]) -> Iterator[Doubt]:
        """Yield a question if a column or a title contradicts a booked currency."""
        foreign: Counter[StatedCurrency] = Counter()
        own_cells: defaultdict[int | None, set[str]] = defaultdict(set)
        booked = ""
        for (account, currency, stated), count in self._stated.items():
            if (code := currency or currency_of(account)) and stated.contradicts(code):
                foreign[stated] += count
                booked = code
            else:
                own_cells[stated.column].add(stated.cell)
        if not foreign:
            return
        findings = dict.fromkeys(
            f"{stated.source} gives the currency {stated.code}" for stated in foreign
        )
        text = f"{', '.join(islice(findings, _SHOWN))}, but the rows are read as {booked}. "
        text += "Such rows need an account in their currency."
        places = sorted({stated.column for stated in foreign if stated.column is not None})
        is_partial = bool(places) and foreign.total() < self._rows
        if places:
            codes = {stated.code for stated in foreign}
            is_certain = codes <= DECIMALS.keys() and self._are_only_source(places, own_cells)
            cells = {at: own_cells[at] for at in places}
            text += self._advice(cells, booked, codes if is_certain else set())
        elif self._columns.currencies.is_per_amount:
            text += f" Pass `--currency ={booked} --where currency={booked}` to omit them."
        elif any(stated.source.startswith("row") for stated in foreign):
            text += " If a title does not apply to them, omit it with `--skip-rows ROWS`."
        # If all rows are foreign, their closing balance may be in that currency too.
        is_checked = is_partial and all(self._sums[stated.code] for stated in foreign)
        yield Doubt(text, Proof.CLOSING_BALANCE if is_checked else Proof.NONE)

    def _are_only_source(self, places: list[int], agreeing: Iterable[int | None]) -> bool:
        """Return whether columns have the amounts' currency, and no other source has another."""
        columns, currencies = self._columns, self._columns.currencies
        sides = {at for at, role in currencies.amount_roles.items() if role != "amount"}
        has_rival = "currency" in columns.roles or bool({*agreeing} - {*places} - sides)
        return not has_rival and any(
            at in currencies.amount_roles or columns.usual[at] == "currency"
            for at in places
            if not currencies.is_original(at)
        )

    def _advice(self, own_cells: dict[int, set[str]], booked: str, certain: set[str]) -> str:
        """Offer to ignore `certain` foreign currencies only if the running balance adds them.

        Such rows must not be omitted, because the opening balance could then absorb them.
        """
        columns, options = self._columns, self._layout.options
        has_own_rows = any(own_cells.values()) or any(
            not cells[at].strip() for cells in self._layout.sample.rows for at in own_cells
        )
        is_one_account = has_own_rows and bool(self._layout.inference.confirmed)
        text = ""
        if has_own_rows and not is_one_account:
            where = " ".join(
                f"--where {shlex.quote(f'{columns.selector(at)}={cell}')}"
                for at, cells in own_cells.items()
                for cell in sorted({"", booked, *cells})
            )
            text = f" Pass `{where}` to omit them."
        elif len(certain) == 1 and not has_own_rows:
            text = f" For such an account, pass `--currency ={min(certain)}`."
        if not certain or is_one_account:
            ignored = shlex.quote(",".join(map(columns.selector, own_cells)))
            text += f" If they are converted to {booked}, pass `--ignore-columns {ignored}`."
        if options.is_import and columns.is_statement and not options.closing_balance:
            text += " Confirm the answer with `--closing-balance AMOUNT`."
        return text
