"""Reads the rows of a CSV or TSV file and detects its delimiter."""

import csv
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.header import HEADER_SEARCH_ROWS, find_header
from bitnexus.cluster.bookkeeping.imports.options import FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import (
    DELIMITERS,
    MAX_COLUMNS,
    Row,
    RowSource,
    ShiftJisCell,
)

MAX_ROW_CHARACTERS: Final = 128 * 1024
"""Twice the size of the largest transaction."""


def csv_rows(chunks: Callable[[], Iterator[bytes]], options: FileOptions) -> RowSource:
    """Return the rows of the UTF-8 text that `chunks` yields."""
    rows = _delimited_rows(chunks, options)
    if not (options.reads_yen and options.is_shift_jis):
        return rows
    return lambda: (
        (row, [ShiftJisCell(cell) if "\\" in cell else cell for cell in cells])
        for row, cells in rows()
    )


def _delimited_rows(chunks: Callable[[], Iterator[bytes]], options: FileOptions) -> RowSource:
    first = next(chunks(), b"").decode()
    lines = list(islice(_lines([first.encode()]), HEADER_SEARCH_ROWS))
    hint = lines[0].strip("\r\n") if lines else ""
    if hint[:-1].lower() == "sep=":  # Excel reads this line as a setting and does not number it.
        return lambda: _parse(islice(_lines(chunks()), 1, None), hint[-1])
    delimiter = max(DELIMITERS, key=lambda candidate: _score(lines, candidate, options))
    return lambda: _parse(_lines(chunks()), delimiter)


def split_rows(chunks: Callable[[], Iterator[bytes]], delimiter: str) -> Iterator[Row]:
    """Yield the rows that a delimiter produces, up to the first row that is not valid CSV."""
    with suppress(TableError):
        yield from _parse(_lines(chunks()), delimiter)


def _score(lines: list[str], delimiter: str, options: FileOptions) -> tuple[bool, int, int]:
    """Score a delimiter by how plausible the resulting header row is."""
    rows: list[Row] = []
    with suppress(TableError):  # The sample can end inside a quoted cell.
        rows.extend(_parse(iter(lines), delimiter))
    try:
        header = find_header(rows, options)
    except TableError:
        return delimiter in "".join(lines), 0, 0
    return len(header.cells) > 1, header.score, len(header.cells)


def _parse(lines: Iterator[str], delimiter: str) -> Iterator[Row]:
    number = 1
    current: list[str] = []

    def limited() -> Iterator[str]:
        size = 0
        for line in lines:
            size = len(line) + (size if current else 0)
            if size > MAX_ROW_CHARACTERS:
                raise TableError(
                    f"row {number} is longer than the limit of {MAX_ROW_CHARACTERS:,} characters. "
                    "Check that the file is a table and that every quote is closed."
                )
            current.append(line)
            yield line

    reader = csv.reader(limited(), delimiter=delimiter, strict=True, skipinitialspace=True)
    while True:
        try:
            cells = next(reader, None)
        except csv.Error as error:
            # Some banks write text after a closing quote. This is harmless within a single line.
            if len(current) != 1 or current[0].count('"') % 2 or "\r" in current[0].rstrip():
                raise TableError(f"row {number} is not valid CSV: {error}") from error
            cells = next(csv.reader(current, delimiter=delimiter, skipinitialspace=True))
        if cells is None:
            return
        if len(cells) > MAX_COLUMNS and any(cells[MAX_COLUMNS:]):
            raise TableError(f"row {number} has more than the limit of {MAX_COLUMNS:,} columns")
        yield number, cells[:MAX_COLUMNS]
        number += 1
        current.clear()


def _lines(chunks: Iterable[bytes]) -> Iterator[str]:
    """Yield lines that end with LF, CRLF or CR. Stop after a line that exceeds the row limit."""
    rest = ""
    end = ""
    for chunk in chunks:
        text = rest + chunk.decode()
        end = end or ("\n" if "\n" in text or "\r" not in text else "\r")
        *whole, rest = text.split(end)
        for line in whole:
            yield line + "\n"
        if len(rest) > MAX_ROW_CHARACTERS:
            break
    if rest:
        yield rest
