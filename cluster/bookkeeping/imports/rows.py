"""The rows that the CSV reader and the workbook reader produce.

Every cell is text. Subclasses of `str` keep the type of a workbook cell, or the encoding.
"""

from collections.abc import Callable, Iterator
from typing import Final

type Row = tuple[int, list[str]]
"""The row number that a spreadsheet shows, and the cells of the row."""
type RowSource = Callable[[], Iterator[Row]]
"""Returns a new iterator over all rows of a table."""

DELIMITERS: Final = ";\t,|"
MAX_COLUMNS: Final = 1_000
ZIP_SIGNATURE: Final = b"PK\x03\x04"
XLS_SIGNATURE: Final = b"\xd0\xcf\x11\xe0"


class HiddenRow(list[str]):
    """The cells of a row that a sheet hides or filters out."""

    __slots__ = ()


class NumberCell(str):
    """A numeric workbook cell. It always has a decimal point, whatever the locale is."""

    __slots__ = ()


class CurrencyCell(NumberCell):
    """A numeric workbook cell whose number format shows a currency."""

    __slots__ = ("symbol",)
    symbol: str


class ShiftJisCell(str):
    """A cell with the byte 0x5C, which is the yen sign in Shift JIS but decodes to a backslash.

    The text keeps the backslash, because ids are derived from it.
    """

    __slots__ = ()


class ErrorCell(str):
    """A workbook cell without a usable value. The text describes the problem."""

    __slots__ = ()
