"""Detects long-running LMDB read transactions, which make the data file grow.

LMDB never reuses a page that a reader can still see. While a reader stays on an old commit, every
write therefore allocates new pages. A reader on the newest commit pins no extra pages. The node's
own reads are short, and `Environment.write` clears the slots of killed readers. A reader in another
live process, such as a tool that was left open, can only be reported by its process id.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import lmdb

LONG_S: Final = 15.0
"""The age at which a read transaction is reported. The node's own reads take milliseconds."""
_FIELDS: Final = 3
_IDLE: Final = "-"


class Reader(NamedTuple):
    """An open read transaction: its process, its thread and the commit that it reads."""

    process_id: int
    thread: str
    commit: int


class Read(Protocol):
    """A store whose readers can be monitored."""

    @property
    def path(self) -> Path:
        """The store's directory."""

    def old_readers(self) -> list[Reader]:
        """Return the open read transactions that still use an old snapshot."""


@dataclass(frozen=True, slots=True)
class LongReader:
    """A read transaction that has held an old snapshot open for `seconds`."""

    path: Path
    process_id: int
    seconds: float

    def __str__(self) -> str:
        return (
            f"process {self.process_id} has kept a read transaction on {self.path} open for "
            f"{self.seconds:.0f} s; the file grows with each write until that transaction ends"
        )


class ReaderWatch:
    """Finds read transactions that hold the same old snapshot for at least `LONG_S` seconds.

    Only an old snapshot identifies a single long read. Every new read gets the newest snapshot,
    which does not change while the store is idle.
    """

    def __init__(self, *watched: Read) -> None:
        self._watched = watched
        self._since: dict[tuple[Path, Reader], float] = {}

    def look(self, now_s: float) -> list[LongReader]:
        """Poll the reader tables and return the long-running readers. Raises StorageFailedError."""
        found = {(one.path, reader) for one in self._watched for reader in one.old_readers()}
        self._since = {key: self._since.get(key, now_s) for key in found}
        return [
            LongReader(path, reader.process_id, now_s - since)
            for (path, reader), since in sorted(self._since.items())
            if now_s - since >= LONG_S
        ]


def find_old_readers(environment: lmdb.Environment) -> list[Reader]:
    """Clear the slots of killed processes and return the readers that use an old snapshot."""
    environment.reader_check()
    newest = environment.info()["last_txnid"]  # read first, so new readers never count as old
    readers = parse_readers(environment.readers().splitlines())
    return [reader for reader in readers if reader.commit < newest]


def parse_readers(lines: Iterable[str]) -> list[Reader]:
    """Parse LMDB's reader table and return the open transactions."""
    rows = [line.split() for line in lines]
    return [
        Reader(int(row[0]), row[1], int(row[2]))
        for row in rows
        if len(row) == _FIELDS and row[0].isdecimal() and row[2] != _IDLE
    ]
