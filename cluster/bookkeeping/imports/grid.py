"""The first step of reading a table: finds its header, and returns its rows as text."""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.header import Header, find_header, used_width
from bitnexus.cluster.bookkeeping.imports.options import HIDDEN, FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import Row, RowSource

_SAMPLE_ROWS: Final = 1_100
_SAMPLE_CHARACTERS: Final = 4 << 20
_ROW_RANGE: Final = re.compile(r" *([0-9]{1,12})(?:-([0-9]{1,12}))? *")


class RowList:
    """The rows that an option such as `--skip-rows` lists."""

    def __init__(self, flag: str, text: str | None) -> None:
        """Raises TableError if the text is not a list of rows."""
        parts = [] if text is None else [part.strip() for part in text.split(",")]
        self.has_hidden = HIDDEN in parts
        self._ranges = []
        for found in (_ROW_RANGE.fullmatch(part) for part in parts if part != HIDDEN):
            if found is None or int(found[2] or found[1]) < int(found[1]):
                raise TableError(f"{flag} {text}: expected row numbers, such as 2,15-17")
            self._ranges.append(range(int(found[1]), int(found[2] or found[1]) + 1))

    def __contains__(self, row: int) -> bool:
        return bool(self._ranges) and any(row in rows for rows in self._ranges)


class Grid(NamedTuple):
    """The cells of a table, before its columns have roles."""

    rows: RowSource
    header: Header
    width: int
    sample: list[list[str]]
    """The first rows below the header."""
    skipped: RowList
    kept: RowList

    def titles(self) -> Iterator[Row]:
        """Yield the rows above the header that are not blank."""
        for row, cells in self.rows():
            if row > self.header.row or (row == self.header.row and any(self.header.cells)):
                return
            if used_width(cells):
                yield row, cells

    def body(self) -> Iterator[Row]:
        """Yield the rows below the header that are not blank."""
        for row, cells in self.rows():
            if row > self.header.row and any(map(str.strip, cells)):
                yield row, cells

    def padded(self, cells: list[str]) -> list[str]:
        """Return a row with a cell for each column."""
        return type(cells)(cells + [""] * (len(self.header.cells) - len(cells)))

    def is_header(self, cells: list[str]) -> bool:
        """Return whether a row repeats the header."""
        names = self.header.cells[: self.width]
        return any(names) and [cell.strip("\ufeff ") for cell in cells[: self.width]] == names


def read_grid(rows: RowSource, options: FileOptions) -> Grid:
    """Find the header of a table. Raises TableError."""
    skipped = RowList("--skip-rows", options.skip_rows)
    head = [row for row in _sample(rows()) if row[0] not in skipped]
    header = find_header(head, options)
    width = used_width(header.cells) or len(header.cells)
    grid = Grid(rows, header, width, [], skipped, RowList("--keep-rows", options.keep_rows))
    if options.extra_cells:
        grid = grid._replace(rows=lambda: ((row, _joined(cells, width)) for row, cells in rows()))
    below = (cells for row, cells in head if row > header.row and used_width(cells))
    return grid._replace(sample=[cells for cells in below if not grid.is_header(cells)])


def _sample(rows: Iterator[Row]) -> Iterator[Row]:
    size = 0
    for row in islice((row for row in rows if any(row[1])), _SAMPLE_ROWS):
        yield row
        size += sum(map(len, row[1])) + 16 * len(row[1])
        if size > _SAMPLE_CHARACTERS:
            return


def _joined(cells: list[str], width: int) -> list[str]:
    """Append the cells after the last column to that column."""
    if used_width(cells) <= width:
        return cells
    return type(cells)([*cells[: width - 1], " ".join(filter(None, cells[width - 1 :]))])
