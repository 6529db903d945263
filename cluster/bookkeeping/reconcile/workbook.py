"""Lays out a reconciliation as a workbook to sign: a one-page summary and tables with filters."""

from collections.abc import Iterable, Mapping, Sequence
from textwrap import wrap
from typing import Final

from xlsxwriter import Workbook

from bitnexus.cluster.bookkeeping.reports.tables import Cell
from bitnexus.cluster.bookkeeping.reports.workbook import Sheet, Style

_SOURCE: Final = {"key": 19, "details": 40, "row": 8, "transfer": 41}
"""The columns that are not printed, unless a sheet lists them."""
_SHARED: Final = {"item": 8, "date": 13, "bank": 16, "ledger": 16}
_TEXTS: Final = {"reference": 18, "memo": 38, "decision": 25}
_OPEN_TEXTS: Final = {"reference": 18, "memo": 32, "details": 24, "decision": 22}
"""`details` usually names the payer, which a decision about a line without a reference needs."""
OPEN_COLUMNS: Final = {"finding": 24, **_SHARED, "difference": 16, "age": 8, **_OPEN_TEXTS}
MATCH_COLUMNS: Final = {"finding": 30, **_SHARED, "matched_by": 14, **_TEXTS}
REJECTION_COLUMNS: Final = {"item": 8, "date": 13, "amount": 16, **_TEXTS}
_NUMBERS: Final = ("item", "date", "bank", "ledger", "amount", "difference", "age", "row")
_LEFT: Final[Style] = {"align": "left", "indent": 1}
_RIGHT: Final[Style] = {"align": "right"}
"""Has no indent, because LibreOffice applies a right indent to only some cells of a column."""
_FOOTER: Final = "&L&F: &A&RPage &P of &N"
_A4: Final = 9
_SIGNATURE_POINTS: Final = 42
_LINE_POINTS: Final = 15
_MAX_LINES: Final = 20


def add_summary(
    book: Workbook, heading: Sequence[str], tables: Iterable[Sequence[Sequence[Cell]]]
) -> Sheet:
    """Add the page to sign. Each table has a header, three columns and a last row in bold."""
    sheet = Sheet(book, "Summary")
    page = sheet.worksheet
    for at, width in enumerate((52, 12, 22)):
        page.set_column(at, at, width)
    page.set_paper(_A4)
    page.fit_to_pages(1, 1)
    page.hide_gridlines(2)
    page.set_footer(_FOOTER)
    sheet.add(["Bank reconciliation"], bold=True, font_size=16)
    for line in heading:
        sheet.add([line])
    for header, *rows, last in tables:
        sheet.add([])
        sheet.add(header, [{}, {"align": "right"}, {"align": "right"}], bold=True, bottom=1)
        for row in rows:
            sheet.add(row)
        sheet.add(last, bold=True, top=1)
    for role in ("Prepared by", "Reviewed by"):
        page.set_row(sheet.rows, _SIGNATURE_POINTS)
        sheet.add([""] * 3, bottom=1)
        sheet.add([f"{role} (name and signature)", "", "Date"])
    return sheet


def add_items(
    book: Workbook, title: str, printed: Mapping[str, int], rows: Iterable[Mapping[str, Cell]]
) -> Sheet:
    """Add a table of lines and entries. `printed` has the widths of its first columns."""
    columns = {**printed, **{name: width for name, width in _SOURCE.items() if name not in printed}}
    texts = {name: width for name, width in printed.items() if name in _OPEN_TEXTS}
    sheet = Sheet(book, title)
    styles = [_RIGHT if name in _NUMBERS else _LEFT for name in columns]
    sheet.add_header(columns, [one | {"indent": 1} for one in styles])  # Clear of filter buttons.
    item: Cell = ""
    for row in rows:
        cells = [row.get(name, "") for name in columns]
        # LibreOffice does not fit a row to its wrapped text when it prints a new file.
        lines = max(len(wrap(str(row.get(name, "")), width - 3)) for name, width in texts.items())
        sheet.worksheet.set_row(sheet.rows, _LINE_POINTS * min(max(1, lines), _MAX_LINES) + 1)
        sheet.add(cells, styles, text_wrap=True, valign="top", top=7 * (row["item"] != item))
        item = row["item"]
    page, last = sheet.worksheet, sheet.rows - 1
    page.autofilter(0, 0, last, len(columns) - 1)
    page.print_area(0, 0, last, len(printed) - 1)
    page.set_paper(_A4)
    page.set_margins(left=0.4, right=0.4)
    page.set_footer(_FOOTER)
    return sheet
