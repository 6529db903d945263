"""Reads the rows of the sheets of an Excel or OpenDocument workbook."""

import shlex
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date, datetime, time
from decimal import Decimal
from itertools import chain, repeat
from typing import BinaryIO, Final

lazy from python_calamine import CalamineError, CalamineSheet, CalamineWorkbook, SheetVisibleEnum

from bitnexus.cluster.bookkeeping.imports.errors import QuestionError, TableError
from bitnexus.cluster.bookkeeping.imports.rows import (
    MAX_COLUMNS,
    CurrencyCell,
    ErrorCell,
    HiddenRow,
    NumberCell,
    Row,
    RowSource,
)
from bitnexus.cluster.bookkeeping.imports.workbook_scan import SheetScan, scan_workbook

MAX_CELLS: Final = 30_000_000
_SPARSE_CELLS: Final = 500_000
_CELLS_PER_FILLED_CELL: Final = 20
"""A used range larger than `_SPARSE_CELLS` may have at most this many cells per non-empty cell."""


def sheet_rows(stream: BinaryIO, name: str | None) -> RowSource:
    """Return the rows of the named sheet, or of the only visible sheet with rows.

    Raises:
        TableError: the workbook is damaged or exceeds a limit, or the sheet is ambiguous.
    """
    with _opened(stream) as (book, by_name):
        visible = (one for one in book.sheets_metadata if one.visible == SheetVisibleEnum.Visible)
        filled = [one.name for one in visible if by_name[one.name].last_row > 1]
        if name is None and len(filled) == 1:
            (name,) = filled
        if name is None or name not in by_name:
            choices = " or ".join(f"`--sheet {shlex.quote(one)}`" for one in filled)
            problem = "several sheets have rows" if name is None else f"there is no sheet {name!r}"
            if not filled:
                raise TableError("no sheet has rows")
            raise QuestionError(f"{problem}. Pass {choices}.", sheet=filled[0])
        sheet, scan = book.get_sheet_by_name(name, load_merged_cells=False), by_name[name]
    return lambda: _rows(sheet, scan)


def all_sheets(stream: BinaryIO) -> list[tuple[str, Iterator[Row]]]:
    """Return the name and the rows of every sheet. Raises TableError."""
    with _opened(stream) as (book, scans):
        return [
            (name, _rows(book.get_sheet_by_name(name, load_merged_cells=False), scan))
            for name, scan in scans.items()
        ]


@contextmanager
def _opened(stream: BinaryIO) -> Iterator[tuple[CalamineWorkbook, dict[str, SheetScan]]]:
    scans = scan_workbook(stream)
    for number, scan in enumerate(scans, 1):
        _check_range(number, scan)
    stream.seek(0)
    try:
        book = CalamineWorkbook.from_filelike(stream)
        yield book, dict(zip(book.sheet_names, scans, strict=True))
    except (CalamineError, ValueError) as error:
        raise TableError(f"cannot be read as a workbook: {error}") from error


def _check_range(number: int, scan: SheetScan) -> None:
    width = max(0, scan.last_column - scan.first_column + 1)
    limit = min(MAX_CELLS, _SPARSE_CELLS + _CELLS_PER_FILLED_CELL * scan.cells)
    if scan.last_row * width > limit or width > MAX_COLUMNS:
        raise TableError(
            f"sheet {number} extends to row {scan.last_row:,} and column {scan.last_column + 1:,}, "
            f"above the limit of {limit:,} cells and {MAX_COLUMNS:,} columns for this sheet. "
            "Delete stray cells outside the table, or save the table as CSV."
        )


def _rows(sheet: CalamineSheet, scan: SheetScan) -> Iterator[Row]:
    """Yield the rows that are not empty. The library starts at row 1 and the first used column."""
    start = scan.first_column if sheet.start is None else sheet.start[1]
    first_column = min(start, scan.first_column)
    width = max(scan.last_column + 1, start + sheet.width) - first_column
    values = chain(sheet.iter_rows() if sheet.start is not None else (), repeat([]))
    last_row = max(scan.last_row, 0 if sheet.end is None else sheet.end[0] + 1)
    starts = sorted(scan.hidden)
    for number, found in zip(range(1, last_row + 1), values, strict=False):
        if found.count("") == len(found) and number not in scan.errors:
            continue
        cells = [""] * (start - first_column) + [_cell(value) for value in found]
        cells += [""] * (width - len(cells))
        for column, symbol in scan.symbols.get(number, {}).items():
            if isinstance(cells[column - first_column], NumberCell):
                cells[column - first_column] = cell = CurrencyCell(cells[column - first_column])
                cell.symbol = symbol
        for column, error in scan.errors.get(number, {}).items():
            cells[column - first_column] = ErrorCell(error)
        at = bisect_right(starts, number)
        yield number, HiddenRow(cells) if at and number <= scan.hidden[starts[at - 1]] else cells


def _cell(value: object) -> str:
    """Return a value as text. A float becomes the shortest text that converts back to it."""
    match value:
        case bool():
            return "TRUE" if value else "FALSE"
        case float() | int():
            text = f"{Decimal(repr(value)):f}".removesuffix(".0")
            return NumberCell(text) if text[-1].isdigit() else ErrorCell(f"the cell is {text}")
        case datetime():
            is_day = value.time() == time()
            return value.date().isoformat() if is_day else value.isoformat(sep=" ")
        case date() | time():
            return value.isoformat()
        case _:
            return str(value)
