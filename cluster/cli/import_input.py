"""Opens the input of `bitnexus import` or `submit --file`: a file, or standard input.

JSON Lines from a pipe are recorded as they arrive. Any other piped input is first spooled to a
temporary file.
"""

import asyncio
import os
import shutil
import stat
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from bitnexus.cluster.bookkeeping.imports.entries import (
    BATCH_TRANSACTIONS,
    Fault,
    batches,
    read_entries,
)
from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry as Entry
from bitnexus.cluster.bookkeeping.imports.json_texts import are_lines
from bitnexus.cluster.files import naming, open_scratch_file
from bitnexus.node.protocol.batch_limits import MAX_BODY_BYTES
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids

STANDARD_INPUT: Final = "-"
_READ_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Pipe:
    """A pipe that delivers JSON Lines. `head` is the data already read from it."""

    stream: BinaryIO
    head: bytes


class LineError(Exception):
    """A line from a pipe is not a valid transaction. The earlier lines were submitted."""


@contextmanager
def open_input(file: Path, *, is_whole: bool) -> Iterator[BinaryIO | Pipe]:
    """Open a file, or standard input for `-`. `is_whole` spools a pipe. Raises CommandError."""
    if str(file) == STANDARD_INPUT:
        with _standard_input(is_whole=is_whole) as found:
            yield found
        return
    with naming(file):
        stream: BinaryIO = file.open("rb")
        if not stream.seekable():  # for example a shell's `<(...)`
            with stream as pipe:
                stream = _kept(pipe, b"")
    with stream:
        yield stream


@contextmanager
def _standard_input(*, is_whole: bool) -> Iterator[BinaryIO | Pipe]:
    stream = sys.stdin.buffer
    if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        yield stream
        return
    if is_whole:
        with _kept(stream, b"") as kept:
            yield kept
        return
    head = b""
    while b"\n" not in head.lstrip() and len(head) <= MAX_BODY_BYTES:
        chunk = os.read(stream.fileno(), _READ_BYTES)
        if not chunk:
            break
        head += chunk
    if head.lstrip()[:1] in {b"{", b""} and are_lines(head):
        yield Pipe(stream, head)
        return
    with _kept(stream, head) as kept:
        yield kept


def _kept(stream: BinaryIO, head: bytes) -> BinaryIO:
    """Spool `head` and the rest of a pipe to a temporary file."""
    kept = open_scratch_file()
    kept.write(head)
    shutil.copyfileobj(stream, kept)
    kept.seek(0)
    return kept


async def piped_batches(pipe: Pipe, id_from: str | None) -> AsyncIterator[list[Entry]]:
    """Yield batches of a pipe's transactions as they arrive, assigning missing ids.

    Raises LineError at the first invalid line.
    """
    number = 1
    async for lines in _lines(pipe):
        texts = [(at, line) for at, line in enumerate(lines, number) if line.strip()]
        number += len(lines)
        for first in range(0, len(texts), BATCH_TRANSACTIONS):
            parts = list(read_entries(texts[first : first + BATCH_TRANSACTIONS], id_from))
            faults = [part for part in parts if isinstance(part, Fault)]
            entries = [
                entry
                for part in parts
                if not isinstance(part, Fault)
                for entry in part
                if not faults or entry.line < faults[0].line
            ]
            for batch in batches(entries):
                yield _identified(batch)
            if faults:
                raise LineError(f"line {faults[0].line}: {faults[0].detail}")


def _identified(entries: list[Entry]) -> list[Entry]:
    return [
        entry if entry.has_id else entry.with_id(new_transaction_ids(1)[0]) for entry in entries
    ]


async def _lines(pipe: Pipe) -> AsyncIterator[list[bytes]]:
    """Yield the complete lines as soon as they arrive."""
    rest = pipe.head
    while True:
        *whole, rest = rest.split(b"\n")
        if whole:
            yield whole
        if len(rest) > MAX_BODY_BYTES:
            break  # the line is already too long to be a transaction
        await _until_readable(pipe.stream.fileno())
        # Do not read in a thread, because a thread blocked on a terminal would prevent exit.
        chunk = os.read(pipe.stream.fileno(), _READ_BYTES)
        if not chunk:
            break
        rest += chunk
    if rest:
        yield [rest]


async def _until_readable(descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    try:
        loop.add_reader(descriptor, ready.set)
    except PermissionError:
        return  # a device such as /dev/null cannot be polled and never blocks
    try:
        await ready.wait()
    finally:
        loop.remove_reader(descriptor)
