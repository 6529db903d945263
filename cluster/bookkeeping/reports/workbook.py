"""Writes a table as an .xlsx workbook with numeric and date cells, in constant memory.

A spreadsheet keeps 15 significant digits, so a longer amount is written as text and never rounded.
"""

from __future__ import annotations

import datetime as dt
import shutil
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, BinaryIO, Final

from xlsxwriter import Workbook

from bitnexus.cluster.bookkeeping.reports.tables import cell_text
from bitnexus.node.protocol.errors import LedgerError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.cluster.bookkeeping.reports.tables import Cell

MAX_ROWS: Final = 1_048_576
MAX_CHARACTERS: Final = 32_767
EXACT_DIGITS: Final = 15
_FIRST_YEAR: Final = 1901
"""Spreadsheets disagree about earlier dates."""
_WIDTHS: Final = {
    "account": 40,
    "memo": 40,
    "details": 60,
    "counterparty": 28,
    "transfer": 38,
    "id": 38,
    "recorded": 19,
    "time_utc": 19,
    "date": 11,
    "status": 10,
    "currency": 10,
}
_WIDTH: Final = 16


class WorkbookLimitError(LedgerError):
    """A table does not fit into a workbook."""


class Sheet:
    """The only sheet of a workbook. It has a frozen header and prints one page wide."""

    def __init__(self, book: Workbook, columns: Sequence[str], title: str) -> None:
        self.inexact = 0
        """How many amounts were written as text."""
        self._book = book
        self._sheet = sheet = book.add_worksheet(title)
        self._formats: dict[str, object] = {}
        self._row = 0
        for at, name in enumerate(columns):
            sheet.set_column(at, at, _WIDTHS.get(name, _WIDTH))
        sheet.write_row(0, 0, columns, book.add_format({"bold": True, "bottom": 1}))
        sheet.freeze_panes(1, 0)
        sheet.repeat_rows(0)
        sheet.set_landscape()
        sheet.fit_to_pages(1, 0)

    def add(self, cells: Sequence[Cell]) -> None:
        """Append a row. Raises WorkbookLimitError."""
        self._row += 1
        if self._row >= MAX_ROWS:
            detail = f"a sheet holds at most {MAX_ROWS:,} rows. Choose a shorter period, or CSV"
            raise WorkbookLimitError(detail)
        for at, cell in enumerate(cells):
            if isinstance(cell, dt.date) and cell.year >= _FIRST_YEAR:
                form = "yyyy-mm-dd" + " hh:mm:ss" * isinstance(cell, dt.datetime)
                self._sheet.write_datetime(self._row, at, cell, self._format(form))
                continue
            text = cell_text(cell)
            if isinstance(cell, Decimal) and _is_exact(text):
                form = f"#,##0.{'0' * len(text.partition('.')[2])}".removesuffix(".")
                self._sheet.write_number(self._row, at, float(cell), self._format(form))
            elif text:
                self.inexact += isinstance(cell, Decimal)
                self._write_text(at, text)

    def _write_text(self, at: int, text: str) -> None:
        if len(text.encode("utf-16-le")) > 2 * MAX_CHARACTERS:
            detail = f"row {self._row + 1} has a cell with more than {MAX_CHARACTERS:,} characters"
            raise WorkbookLimitError(f"{detail}, which a sheet cannot hold. Choose CSV")
        if text.startswith("<r>") and text.endswith("</r>"):
            # `write_string` would copy such text into the file as XML.
            self._sheet.write_rich_string(self._row, at, text[0], text[1], text[2:])
        else:
            self._sheet.write_string(self._row, at, text, self._format("@"))

    def _format(self, form: str) -> object:
        if form not in self._formats:
            self._formats[form] = self._book.add_format({"num_format": form})
        return self._formats[form]


@contextmanager
def new_sheet(stream: BinaryIO, columns: Sequence[str], title: str) -> Iterator[Sheet]:
    """Yield an empty sheet, and write its workbook to `stream` if no error occurs."""
    with TemporaryDirectory() as directory:
        path = Path(directory, "statement.xlsx")
        with Workbook(path, {"constant_memory": True, "tmpdir": directory}) as book:
            yield Sheet(book, columns, title)
        with path.open("rb") as written:
            shutil.copyfileobj(written, stream)


def _is_exact(number: str) -> bool:
    whole, _, fraction = number.removeprefix("-").partition(".")
    return len((whole + fraction.rstrip("0")).lstrip("0")) <= EXACT_DIGITS
