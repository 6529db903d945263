"""How commands speak: JSON for machines on stdout, aligned lines for people, progress on stderr.

On a terminal lines of tables are cut to its width; elsewhere they are plain and whole. Relies on
rich for bars alone: to import it takes longer than most commands do.
"""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import contextmanager
from itertools import starmap
from typing import TYPE_CHECKING, Final
from unicodedata import combining, east_asian_width

import msgspec

from bitnexus.node.printable import printable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

_PROGRESS_STEPS: Final = 500
"""How often a bar moves at most: drawing costs more than the work of one step."""
_UNKNOWN_STRIDE: Final = 1_000
"""How much is done between two moves where the end is not known."""
_GAP: Final = "  "
_CUT: Final = "…"
_BOLD: Final = "\x1b[1m{}\x1b[0m"


def write_json(document: object) -> None:
    """Write one line of JSON on stdout, in UTF-8 whatever the terminal's encoding is."""
    sys.stdout.flush()
    sys.stdout.buffer.write(msgspec.json.encode(document) + b"\n")
    sys.stdout.buffer.flush()


def say(line: str) -> None:
    """Write one line for a person on stdout."""
    sys.stdout.write(f"{printable(line)}\n")
    sys.stdout.flush()


def tell(document: object, *lines: str, as_json: bool) -> None:
    """Write the document for machines, or the lines for people."""
    if as_json:
        write_json(document)
        return
    for line in lines:
        say(line)


def print_table(headers: Sequence[str], rows: Iterable[Sequence[str]], *, right: str = "") -> None:
    """Print rows under their headers; the columns named in `right` are numbers."""
    print_lines(Table(headers, right=right).lines(rows))


def print_lines(lines: Iterable[str]) -> None:
    """Print lines that are made for this terminal already."""
    sys.stdout.write("".join(f"{line}\n" for line in lines))
    sys.stdout.flush()


def print_fields(fields: Iterable[tuple[str, str]]) -> None:
    """Print names and values below each other, the values aligned."""
    pairs = list(fields)
    width = max(len(name) for name, _ in pairs)
    for name, value in pairs:
        say(f"{name:{width}}  {value}")


def counted(count: int, noun: str) -> str:
    """A number with what it counts: `1 block`, `2,000 blocks`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def one_line(value: object) -> str:
    """A JSON value on one line, as it is recorded."""
    return msgspec.json.encode(value).decode()


@contextmanager
def progress_bar(what: str, *, total: int | None) -> Iterator[Callable[[int], None]]:
    """A bar on stderr while the block runs; call what it yields with how much is done in all.

    Where stderr is no terminal nothing is drawn. `total` is None where it is not known.
    """
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        MofNCompleteColumn,
        Progress,
        TextColumn,
        TimeElapsedColumn,
        TimeRemainingColumn,
    )

    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[rate]}"),
        TimeElapsedColumn(),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(what, total=total, rate="")
        stride = _UNKNOWN_STRIDE if total is None else max(1, total // _PROGRESS_STEPS)
        shown = 0

        def move(done: int) -> None:
            nonlocal shown
            if done - shown >= stride or done == total:
                shown = done
                speed = progress.tasks[task].speed
                progress.update(task, completed=done, rate=f"{speed:,.0f}/s" if speed else "")

        yield move


class Table:
    """The columns of one table on stdout; those named in `right` are numbers."""

    def __init__(self, headers: Sequence[str], *, right: str = "") -> None:
        self._headers = headers
        self._is_right = [header in right.split() for header in headers]
        self._widths = [0] * len(headers)
        is_terminal = sys.stdout.isatty()
        self._limit = shutil.get_terminal_size().columns if is_terminal else None
        self._is_styled = is_terminal and os.environ.get("TERM", "dumb") != "dumb"

    def lines(self, rows: Iterable[Sequence[str]]) -> list[str]:
        """Return the lines of some rows; the headers stand before the first."""
        cells = [[printable(cell) for cell in row] for row in rows]
        has_begun = any(self._widths)
        columns = zip(self._headers, *cells, strict=True)
        widths = [max(map(width_of, column)) for column in columns]
        self._widths = list(map(max, self._widths, widths))
        lines = [self._line(row) for row in cells]
        if has_begun:
            return lines
        header = self._line(self._headers)
        return [_BOLD.format(header) if self._is_styled else header, *lines]

    def _line(self, row: Sequence[str]) -> str:
        line = _GAP.join(starmap(_aligned, zip(row, self._widths, self._is_right, strict=True)))
        return cut(line.rstrip(" "), self._limit)


def _aligned(cell: str, width: int, is_right: bool) -> str:  # noqa: FBT001 - a column of the table
    space = " " * (width - width_of(cell))
    return space + cell if is_right else cell + space


def cut(line: str, limit: int | None) -> str:
    """Return a line that takes no more than `limit` columns of a terminal."""
    if limit is None or width_of(line) <= limit:
        return line
    line = line[:limit]
    while width_of(line) >= limit:
        line = line[:-1]
    return line + _CUT


def width_of(text: str) -> int:
    """Return how many columns of a terminal a text takes."""
    if text.isascii():
        return len(text)
    return sum(0 if combining(one) else 1 + (east_asian_width(one) in "WF") for one in text)
