"""Writes a table as an .xlsx workbook with numeric and date cells, in constant memory.

A spreadsheet keeps 15 significant digits, so a longer amount is written as text and never rounded.
"""

import datetime as dt
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final

from xlsxwriter import Workbook

from bitnexus.cluster.bookkeeping.reports.tables import Cell, cell_text
from bitnexus.node.protocol.errors import LedgerError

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
type Style = dict[str, object]


class WorkbookLimitError(LedgerError):
    """A table does not fit into a workbook."""


class Sheet:
    """A sheet whose rows are written from top to bottom."""

    def __init__(self, book: Workbook, title: str) -> None:
        self.inexact = 0
        """How many amounts were written as text."""
        self.rows = 0
        self.worksheet = book.add_worksheet(title)
        self._book = book
        self._formats: dict[object, object] = {}

    def add_header(self, widths: Mapping[str, int], styles: Sequence[Style] = ()) -> None:
        """Write the column names as a frozen first row, and print the sheet one page wide."""
        sheet = self.worksheet
        for at, width in enumerate(widths.values()):
            sheet.set_column(at, at, width)
        self.add(list(widths), styles, bold=True, bottom=1)
        sheet.freeze_panes(1, 0)
        sheet.repeat_rows(0)
        sheet.set_landscape()
        sheet.fit_to_pages(1, 0)

    def add(self, cells: Sequence[Cell], styles: Sequence[Style] = (), **style: object) -> None:
        """Append a row with XlsxWriter's format properties. Raises WorkbookLimitError.

        `styles` has further properties for each column.
        """
        if self.rows >= MAX_ROWS:
            detail = f"a sheet holds at most {MAX_ROWS:,} rows. Choose a shorter period, or CSV"
            raise WorkbookLimitError(detail)
        for at, cell in enumerate(cells):
            self._write(at, cell, style | styles[at] if styles else style)
        self.rows += 1

    def _write(self, at: int, cell: Cell, style: Style) -> None:
        sheet, text = self.worksheet, cell_text(cell)
        if isinstance(cell, dt.date) and cell.year >= _FIRST_YEAR:
            form = "yyyy-mm-dd" + " hh:mm:ss" * isinstance(cell, dt.datetime)
            sheet.write_datetime(self.rows, at, cell, self._format(form, style))
        elif isinstance(cell, Decimal) and _is_exact(text):
            form = f"#,##0.{'0' * len(text.partition('.')[2])}".removesuffix(".")
            sheet.write_number(self.rows, at, float(cell), self._format(form, style))
        elif text:
            self.inexact += isinstance(cell, Decimal)
            self._write_text(at, text, self._format("@", style))
        elif style:
            sheet.write_blank(self.rows, at, None, self._format("@", style))

    def _write_text(self, at: int, text: str, form: object) -> None:
        if len(text.encode("utf-16-le")) > 2 * MAX_CHARACTERS:
            detail = f"row {self.rows + 1} has a cell with more than {MAX_CHARACTERS:,} characters"
            raise WorkbookLimitError(f"{detail}, which a sheet cannot hold. Choose CSV")
        if text.startswith("<r>") and text.endswith("</r>"):
            # `write_string` would copy such text into the file as XML.
            self.worksheet.write_rich_string(self.rows, at, text[0], text[1], text[2:])
        else:
            self.worksheet.write_string(self.rows, at, text, form)

    def _format(self, form: str, style: Style) -> object:
        if (key := (form, *style.items())) not in self._formats:
            self._formats[key] = self._book.add_format({"num_format": form, **style})
        return self._formats[key]


@contextmanager
def new_workbook(stream: BinaryIO) -> Iterator[Workbook]:
    """Yield an empty workbook, and write it to `stream` if no error occurs."""
    with TemporaryDirectory() as directory:
        path = Path(directory, "statement.xlsx")
        with Workbook(path, {"constant_memory": True, "tmpdir": directory}) as book:
            yield book
        with path.open("rb") as written:
            shutil.copyfileobj(written, stream)


def add_table(book: Workbook, columns: Sequence[str], title: str) -> Sheet:
    """Add a sheet with a header and the usual column widths."""
    sheet = Sheet(book, title)
    sheet.add_header({name: _WIDTHS.get(name, _WIDTH) for name in columns})
    return sheet


def _is_exact(number: str) -> bool:
    whole, _, fraction = number.removeprefix("-").partition(".")
    return len((whole + fraction.rstrip("0")).lstrip("0")) <= EXACT_DIGITS
