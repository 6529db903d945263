"""Command output: JSON, text and tables on stdout, and progress bars on stderr.

Table rows are truncated only on a terminal. rich is slow to import, so only progress bars use it.
"""

import os
import re
import shutil
import sys
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from unicodedata import combining, east_asian_width

import msgspec
lazy from rich.console import Console
lazy from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)

from bitnexus.node.protocol.account_types import encode_exact
from bitnexus.node.system.printable import printable

_PROGRESS_STEPS: Final = 500
"""The maximum number of updates of a progress bar. Drawing costs more than one step of work."""
_UNKNOWN_STRIDE: Final = 1_000
"""The number of steps between updates if the total is unknown."""
_TABLE_ROWS: Final = 1_000
_UNSAFE_IN_JSON: Final = re.compile(
    r"[\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff]"
)
"""The control, direction and invisible characters that JSON allows in a string."""
_GAP: Final = "  "
_CUT: Final = "…"
_BOLD: Final = "\x1b[1m{}\x1b[0m"


def encode_json(document: object) -> bytes:
    """Encode JSON on one line, and escape the characters that could mislead in a terminal."""
    text = _UNSAFE_IN_JSON.sub(lambda one: f"\\u{ord(one[0]):04x}", encode_exact(document).decode())
    return text.encode()


def write_json(document: object) -> None:
    """Write one line of JSON to stdout in UTF-8, regardless of the terminal's encoding."""
    sys.stdout.flush()
    sys.stdout.buffer.write(encode_json(document) + b"\n")
    sys.stdout.buffer.flush()


def print_line(line: str) -> None:
    """Print one line on stdout, with control characters escaped."""
    sys.stdout.write(f"{printable(line)}\n")
    sys.stdout.flush()


def print_note(line: str) -> None:
    """Print a hint on stderr, so that it does not mix with the output that programs read."""
    sys.stderr.write(f"note: {printable(line)}\n")


def warn(text: str) -> None:
    """Write a warning on stderr."""
    sys.stderr.write(f"warning: {printable(text)}\n")


def confirm(question: str) -> bool:
    """Write a question on stderr, and return True if the next line of stdin is y or yes."""
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    return sys.stdin.readline().strip().lower() in {"y", "yes"}


def print_result(document: object, *lines: str, as_json: bool) -> None:
    """Print `document` as JSON if `as_json` is set. Otherwise print `lines`."""
    if as_json:
        write_json(document)
        return
    for line in lines:
        print_line(line)


def print_table(headers: Sequence[str], rows: Iterable[Sequence[str]], *, right: str = "") -> None:
    """Print a table. The columns named in `right` are right-aligned."""
    print_lines(TextTable(headers, right=right).lines(rows))


def print_lines(lines: Iterable[str]) -> None:
    """Print lines that are already escaped and formatted."""
    sys.stdout.write("".join(f"{line}\n" for line in lines))
    sys.stdout.flush()


def print_fields(fields: Iterable[tuple[str, str]]) -> None:
    """Print one name and value per line, with the values aligned."""
    pairs = list(fields)
    width = max(len(name) for name, _ in pairs)
    for name, value in pairs:
        print_line(f"{name:{width}}  {value}")


def counted(count: int, noun: str) -> str:
    """Format a count with its noun: `1 block`, `2,000 blocks`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def one_line(value: object) -> str:
    """Format a value as compact JSON."""
    return msgspec.json.encode(value).decode()


@contextmanager
def progress_bar(what: str, *, total: int | None) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if stderr is a terminal. Yields a callback for the completed count.

    `total` is None if it is unknown.
    """
    if not sys.stderr.isatty():
        yield lambda _: None
        return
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


class TextTable:
    """Formats rows as aligned columns. The columns named in `right` are right-aligned."""

    def __init__(self, headers: Sequence[str], *, right: str = "", to_file: bool = False) -> None:
        self._headers = headers
        self._is_right = [header in right.split() for header in headers]
        self._widths = [0] * len(headers)
        is_terminal = not to_file and sys.stdout.isatty()
        self._limit = shutil.get_terminal_size().columns if is_terminal else None
        self._is_styled = is_terminal and os.environ.get("TERM", "dumb") != "dumb"

    def lines(self, rows: Iterable[Sequence[str]]) -> list[str]:
        """Format rows as lines. The first call also returns the header line."""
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

    async def stream(self, rows: AsyncIterable[Sequence[str]]) -> AsyncIterator[list[str]]:
        """Format any number of rows in bounded memory. Without rows, there is no header."""
        waiting: list[Sequence[str]] = []
        async for row in rows:
            waiting.append(row)
            if len(waiting) == _TABLE_ROWS:
                yield self.lines(waiting)
                waiting = []
        if waiting:
            yield self.lines(waiting)

    def _line(self, row: Sequence[str]) -> str:
        line = _GAP.join(map(_aligned, row, self._widths, self._is_right, strict=True))
        return cut(line.rstrip(" "), self._limit)


def _aligned(cell: str, width: int, is_right: bool) -> str:  # noqa: FBT001 - called by starmap
    space = " " * (width - width_of(cell))
    return space + cell if is_right else cell + space


def cut(line: str, limit: int | None) -> str:
    """Truncate a line to `limit` terminal columns."""
    if limit is None or width_of(line) <= limit:
        return line
    line = line[:limit]
    while width_of(line) >= limit:
        line = line[:-1]
    return line + _CUT


def width_of(text: str) -> int:
    """Return the width of the text in terminal columns."""
    if text.isascii():
        return len(text)
    return sum(0 if combining(one) else 1 + (east_asian_width(one) in "WF") for one in text)
