"""Recomputes the ids that version 0.2 gave to the rows of a table.

Those ids depend on the exact payloads of all earlier rows, so this module reproduces how 0.2 parsed
a cell, including its bugs. Do not fix them. The options of the earlier import are unknown, so each
plausible combination is tried. Only receipts are looked up, which any token may do.
"""

import io
import re
from calendar import monthrange
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from itertools import islice, product
from typing import Final, NamedTuple

import msgspec

from bitnexus.cluster.bookkeeping.imports.entries import Fault, ImportEntry, read_entries
from bitnexus.cluster.bookkeeping.imports.errors import CellError
from bitnexus.cluster.bookkeeping.imports.header import HEADER_SEARCH_ROWS, used_width
from bitnexus.cluster.bookkeeping.imports.lookups import committed
from bitnexus.cluster.bookkeeping.imports.rows import DELIMITERS, Row, RowSource
from bitnexus.cluster.bookkeeping.imports.series import Series
from bitnexus.cluster.bookkeeping.imports.tables import Table
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.input.references import id_of_reference

_AMOUNT: Final = re.compile(r"([+-]?)([0-9][0-9.,]*|[.,][0-9]+)(-?)")
_GROUPED: Final = re.compile(r"[1-9][0-9]{0,2}([.,][0-9]{2,3})*[.,][0-9]{3}")
_SPACES: Final = str.maketrans(dict.fromkeys(" \u00a0\u2009\u202f'\u2019", "") | {"\u2212": "-"})
_DATE: Final = re.compile(
    r"([0-9]{1,2})([/.-])([0-9]{1,2})\2([0-9]{4}|(?<=/)[0-9]{2})([ T][0-9:., apmAPM]+)?"
)
_MONTHS: Final = 12
_ORDERS: Final = ("day-first", "month-first")


class _Reading(NamedTuple):
    """One combination of options that an import by version 0.2 could have used."""

    amount: str | None
    mark: str
    dates: str | None


class LegacyTable:
    """A table as version 0.2 read it."""

    def __init__(self, table: Table, names: list[str], body: RowSource) -> None:
        """`names` is the header that 0.2 used, and `body` yields the rows below that header."""
        self._table = table
        self._names = names
        self._body = body
        self._head = list(islice(body(), 2))

    @cached_property
    def _orders(self) -> dict[str, set[str]]:
        """For each column, the date orders that its cells imply."""
        orders: dict[str, set[str]] = {}
        for _, cells in self._body():
            for name, cell in zip(self._names, cells, strict=False):
                if (found := _DATE.fullmatch(cell)) and (order := _shown_order(found)):
                    orders.setdefault(name, set()).add(order)
        return orders

    async def recorded_rows(self, ledger: LedgerClient) -> dict[int, bytes | None]:
        """Return the rows that 0.2 recorded with derived ids, and each id if it is known."""
        found: dict[int, bytes | None] = {}
        probed: dict[bytes, bool] = {}
        seen: set[bytes] = set()
        for reading in self._readings():
            rows, head = self._series(self._head, reading)
            if not rows:
                continue
            if head.whole() not in probed:
                probes = [head.identifier(0, 1, is_alone=True), head.identifier(len(rows) - 1, 1)]
                probed[head.whole()] = bool(await committed(ledger, probes))
            if probed[head.whole()]:
                rows, series = self._series(self._body(), reading)
                if series.whole() not in seen:
                    seen.add(series.whole())
                    if await _add_recorded(ledger, rows, series, found):
                        break
        return found

    async def first_row(self, ledger: LedgerClient) -> dict[int, bytes | None]:
        """Return the first row if 0.2 stopped after recording it. Its id depends on all rows."""
        options = self._table.options
        name = self._table.columns.name("amount")
        amount = name if name in self._names and (options.amount or name == "amount") else None
        reading = _Reading(
            amount, "," if self._table.layout.money.mark == "comma" else ".", options.dates
        )
        rows, series = self._series(self._body() if any(self._names) else (), reading)
        found = await committed(ledger, [series.identifier(0, 1)]) if rows else {}
        return {rows[0]: min(found)} if found else {}

    def payloads(self, rows: set[int]) -> Iterator[list[ImportEntry]]:
        """Yield the given rows as entries, once for each plausible combination of 0.2 options."""
        chosen = [row for row in self._body() if row[0] in rows]
        for reading in self._readings():
            yield list(self._entries(chosen, reading))

    def _readings(self) -> Iterator[_Reading]:
        if not any(self._names):
            return
        columns = self._table.columns
        first = dict(zip(self._names, self._head[0][1], strict=False)) if self._head else {}
        amounts = [
            name for name, cell in first.items() if _AMOUNT.fullmatch(cell.translate(_SPACES))
        ]
        amounts.sort(key=lambda name: name != columns.name("amount"))
        for amount, mark, dates in product([*amounts, None], ".,", (None, *_ORDERS, "as-written")):
            yield _Reading(amount, mark, dates)

    def _series(self, rows: Iterable[Row], reading: _Reading) -> tuple[list[int], Series]:
        numbers, series = [], Series(io.BytesIO())
        for entry in self._entries(rows, reading):
            series.add([entry])
            if not entry.has_id:
                numbers.append(entry.line)
        return numbers, series

    def _entries(self, rows: Iterable[Row], reading: _Reading) -> Iterator[ImportEntry]:
        """Yield entries up to the first row that 0.2 rejected, where an older file may end."""

        def texts() -> Iterator[tuple[int, bytes]]:
            with suppress(CellError):
                for row, cells in rows:
                    yield row, msgspec.json.encode(self._transaction(cells, reading))

        for part in read_entries(texts(), None):
            if not isinstance(part, Fault):
                yield from part

    def _transaction(self, cells: list[str], reading: _Reading) -> dict[str, object]:
        columns, id_from = self._table.columns, self._table.options.id_from
        named = dict(zip(self._names, map(str, cells), strict=False))
        named.pop("", None)

        def take(name: str) -> str:
            return (named.get(name, "") if name == id_from else named.pop(name, "")).strip()

        user, kind = (
            columns.constants.get(role) or take(columns.name(role)) for role in ("user", "kind")
        )
        new: dict[str, object] = {"user_id": user, "kind": kind}
        payload = {}
        if amount := columns.constants.get("amount") or (reading.amount and take(reading.amount)):
            payload["amount"] = _amount(amount, reading.mark)
        if id_from is None and (identifier := named.pop("id", "")):
            new["id"] = identifier
        for name, cell in named.items():
            orders = self._orders.get(name, ()) if _DATE.fullmatch(cell) else ()
            payload[name] = _date(
                cell, reading.dates or (min(orders) if len(orders) == 1 else None)
            )
        return new | {"payload": payload}


async def unsplit_rows(ledger: LedgerClient, table: Table) -> dict[int, bytes | None]:
    """Return the rows that 0.2 recorded as text, because it used a wrong delimiter.

    Version 0.2 required a header with a letter in every cell. For a file without such a header, it
    chose another delimiter, and the first line became the name of the only column.
    """
    if table.split_at is None:
        return {}
    header = table.layout.grid.header.cells
    tried = [header[: used_width(header)]]
    for delimiter in DELIMITERS:
        header_row, names = _header(islice(table.split_at(delimiter), HEADER_SEARCH_ROWS))
        if names and names not in tried:
            tried.append(names)
            body = partial(_rows_below, table.split_at, delimiter, header_row)
            if found := await LegacyTable(table, names, body).recorded_rows(ledger):
                return found
    return {}


def reference_ids(user: str, reference: str) -> set[bytes]:
    """Return the ids that 0.2 may have derived from a reference after reformatting it as a date."""
    rewritten = {_date(reference, order) for order in _ORDERS} - {reference}
    return {id_of_reference(user, text) for text in rewritten}


def _header(head: Iterable[Row]) -> Row:
    """Return the first row that is as wide as most rows and has a letter in every cell."""
    rows = [(row, [cell.strip() for cell in cells[: used_width(cells)]]) for row, cells in head]
    widths = Counter(len(cells) for _, cells in rows if len(cells) > 1)
    width = widths.most_common(1)[0][0] if widths else 1
    for row, cells in rows:
        if len(cells) >= width and all(any(map(str.isalpha, cell)) for cell in cells):
            return row, cells
    return 0, []


def _rows_below(
    split_at: Callable[[str], Iterator[Row]], delimiter: str, header_row: int
) -> Iterator[Row]:
    return (row for row in split_at(delimiter) if row[0] > header_row and used_width(row[1]))


async def _add_recorded(
    ledger: LedgerClient, rows: list[int], series: Series, found: dict[int, bytes | None]
) -> bool:
    """Add the recorded rows of a series to `found`. Return whether the series is complete."""
    ids = [series.identifier(place, 1) for place in range(len(rows))]
    alone = series.identifier(0, 1, is_alone=True)
    hits = set(await committed(ledger, [ids[0], alone, ids[-1]]))
    # 0.2 sent the last row only after all other rows had receipts.
    is_complete = ids[-1] in hits and ids[0] in hits
    pending = (one for row, one in zip(rows, ids, strict=True) if row not in found)
    hits.update(ids if is_complete else await committed(ledger, pending))
    found.update((row, one) for row, one in zip(rows, ids, strict=True) if one in hits)
    # If the file has grown, the first row has an id that depends on the earlier file.
    found.setdefault(rows[0], alone if alone in hits else None)
    return is_complete


def _amount(text: str, column_mark: str) -> str:
    plain = text.translate(_SPACES)
    found = _AMOUNT.fullmatch(plain)
    if found is None:
        raise CellError(text)
    marks = [character for character in plain if character in ",."]
    mark = column_mark
    if len(marks) > 1:
        mark = marks[-1] if len(set(marks)) > 1 else "." if marks[-1] == "," else ","
    elif marks and not (_GROUPED.fullmatch(found[2]) and plain == text.replace("\u2212", "-")):
        mark = marks[0]
    whole, _, fraction = found[2].partition(mark)
    sign = "-" if "-" in {found[1], found[3]} else ""
    return sign + re.sub("[.,]", "", whole or "0") + (f".{fraction}" if fraction else "")


def _shown_order(found: re.Match[str]) -> str | None:
    if found[2] == "." or int(found[1]) > _MONTHS:
        return "day-first"
    return "month-first" if int(found[3]) > _MONTHS else None


def _date(text: str, order: str | None) -> str:
    found = _DATE.fullmatch(text)
    if found is None or order == "as-written":
        return text
    day, month = int(found[1]), int(found[3])
    if (_shown_order(found) or order) == "month-first":
        day, month = month, day
    year = int(found[4]) + 2000 * (len(found[4]) == len("26"))
    if not (year and 1 <= month <= _MONTHS and 1 <= day <= monthrange(year, month)[1]):
        return text
    return f"{year:04}-{month:02}-{day:02}{found[5] or ''}"
