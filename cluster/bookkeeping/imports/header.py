"""Finds a table's header row below any titles and blank rows, or detects that there is none."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple
from unicodedata import normalize

from bitnexus.cluster.bookkeeping.imports.amounts import SHARED_SYMBOLS, currency_code, split_amount
from bitnexus.cluster.bookkeeping.imports.dates import split_date
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.names import USUAL_NAMES, fold
from bitnexus.cluster.bookkeeping.imports.options import FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import Row

HEADER_SEARCH_ROWS: Final = 100
_ROLE_OF: Final = {name: role for role, names in USUAL_NAMES.items() for name in names}
_UNIT: Final = re.compile(r"(.{1,60}?)(?: in)?[ _(\[]+([^ _()\[\]]{1,5})[)\]]?")
_MAX_NAME_CHARACTERS: Final = 100


class Header(NamedTuple):
    """The header of a table. The transactions follow row number `row`."""

    row: int
    cells: list[str]
    """The stripped cells. All are empty if the table has no header row."""
    score: int = 0
    """How many roles and options the cells match."""

    def column_names(self) -> list[str]:
        """Return a unique name for each column, such as `Amount`, `Amount (2)` and `column 3`."""
        names: dict[str, None] = {}
        for number, cell in enumerate(self.cells, 1):
            name = cell or f"column {number}"
            names[unused_name(name, [*names, *self.cells]) if name in names else name] = None
        return list(names)


def find_header(rows: Sequence[Row], options: FileOptions) -> Header:
    """Return the header among the first rows of a table.

    The header is the row that best matches the options and the usual column names. Failing that,
    it is the first wide row, if that row contains only text.

    Raises:
        TableError: the table is empty, or the row of `--header-row` is.
    """
    filled = [(number, [cell.strip() for cell in cells]) for number, cells in rows]
    filled = [(number, cells) for number, cells in filled if any(cells)]
    if not filled:
        raise TableError("the table has no rows")
    wanted = {typed_name(name) for name in options.column_names()}
    headers = [Header(number, cells, _score(cells, wanted)) for number, cells in filled]
    if options.header_row:
        for header in headers:
            if header.row == options.header_row:
                return header
        raise TableError(f"--header-row {options.header_row}: that row is empty")
    headers = headers[:HEADER_SEARCH_ROWS]
    widths = Counter(width for _, cells in filled if (width := used_width(cells)) > 1)
    width = widths.most_common(1)[0][0] if widths else 1
    first = next(
        header for header in headers if _starts_table(header.cells, width) or header is headers[-1]
    )
    if options.header_row is None:
        best = max(headers, key=lambda header: header.score)
        if best.score > 1:
            return best
        if not any(split_date(cell) or split_amount(cell) for cell in first.cells):
            return first
    lengths = Counter(len(cells) for number, cells in filled if number >= first.row)
    return Header(first.row - 1, [""] * lengths.most_common(1)[0][0])


def usual_role(name: str) -> str | None:
    """Return the role that a column of this name usually has."""
    if len(name) > _MAX_NAME_CHARACTERS:
        return None
    return _ROLE_OF.get(fold(split_unit(name)[0]))


def split_unit(name: str) -> tuple[str, str | None]:
    """Split a column name such as `Amount (EUR)` into `Amount` and the currency code."""
    found = _UNIT.fullmatch(name)
    if found is None or not (currency_code(found[2]) or found[2].upper() in SHARED_SYMBOLS):
        return name, None
    # In `Amount all`, the last word is not the Albanian lek.
    if found[2].islower() and found[2].isascii() and found[2] not in {"usd", "eur", "gbp", "kr"}:
        return name, None
    return found[1], currency_code(found[2])


def typed_name(name: str) -> str:
    """Normalize the letter case, spacing and Unicode form of a column name."""
    return " ".join(normalize("NFC", name).casefold().split())


def unused_name(name: str, used: Sequence[str]) -> str:
    """Return the first of `name (2)`, `name (3)` and so on that is not in use."""
    taken = set(used)
    candidates = (f"{name} ({number})" for number in range(2, len(used) + 3))
    return next(candidate for candidate in candidates if candidate not in taken)


def used_width(cells: Sequence[str]) -> int:
    """Return the number of cells without the trailing empty cells."""
    width = len(cells)
    while width and not cells[width - 1].strip():
        width -= 1
    return width


def is_money(cell: str) -> bool:
    """Return whether a cell is an amount with decimals or a currency, rather than any number."""
    written = split_amount(cell)
    return written is not None and bool(written.symbol or not written.digits.isdigit())


def is_serial_number(cell: str) -> bool:
    """Return whether a cell is a long run of digits, such as an account or an entry number."""
    return cell.strip().isdigit() and len(cell.strip()) >= len("20260304")


def resembles_transaction(cells: Sequence[str]) -> bool:
    """Return whether a row has a date, an amount and at least one more cell."""
    filled = [cell for cell in cells if cell.strip()]
    return len(filled) > len(("date", "amount")) and all(
        any(map(test, filled)) for test in (split_date, is_money)
    )


def resembles_header(cells: Sequence[str]) -> bool:
    """Return whether a row contains common names for a date column and an amount column."""
    roles = {usual_role(cell.strip()) for cell in cells}
    return "date" in roles and not roles.isdisjoint({"amount", "debit", "credit"})


def _starts_table(cells: list[str], width: int) -> bool:
    return used_width(cells) >= width or resembles_transaction(cells)


def _score(cells: list[str], wanted: set[str]) -> int:
    if any(split_date(cell) or is_money(cell) for cell in cells):
        return 0
    roles = {usual_role(cell) for cell in cells} - {None}
    return len(roles) + 2 * len(wanted.intersection(map(typed_name, cells)))
