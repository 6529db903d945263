"""Gives ids to the transactions of a file that say none, the same ones in every run.

An id follows from a running digest: of all transactions up to and including its own. So a file that
has grown keeps the ids of its beginning, two equal transactions have two, and neither the file's
name nor its format matters. The first id follows from the whole file as well: where the ledger has
it, this very file was begun, and may be gone on with unasked; a beginning alone may also be that
of another day. A `turn` is counted up each time the same is to be recorded once more on purpose.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, BinaryIO, Final

from bitnexus.node.input.references import uuid8

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.node.imports.entries import Entry

_KEPT_BYTES: Final = 16
"""What is kept of each digest: as much as an id has."""


class ChangedError(Exception):
    """The file is not what it was when it was first read."""


class Series:
    """The running digests of a file, kept in another one, so that memory does not grow."""

    def __init__(self, kept: BinaryIO) -> None:
        self.count = 0
        """How many transactions have no id of their own."""
        self._digest = b""
        self._kept = kept

    def add(self, entries: Sequence[Entry]) -> None:
        """Take the next transactions, when the file is first read."""
        digests, self._digest = _digests(self._digest, entries)
        self._kept.write(b"".join(digests))
        self.count += len(digests)

    def identifier(self, place: int, turn: int, *, is_alone: bool = False) -> bytes:
        """The id of one without its own, counted from 0.

        `is_alone`: as though the file ended there.
        """
        digest = self.digests(place, 1)
        whole = b""
        if place == 0:
            whole = digest if is_alone else self._digest[:_KEPT_BYTES]
        return _identifier(digest, turn, whole)

    def whole(self) -> bytes:
        """The digest of all of it."""
        return self._digest[:_KEPT_BYTES]

    def digests(self, first: int, count: int) -> bytes:
        """Those of some transactions in a row."""
        self._kept.seek(first * _KEPT_BYTES)
        return self._kept.read(count * _KEPT_BYTES)


class Numbering:
    """Gives the transactions of a file their ids in one turn, in their order."""

    def __init__(self, series: Series, turn: int, *, is_keyed: bool) -> None:
        self._is_keyed = is_keyed
        self._series = series
        self._turn = turn
        self._digest = b""
        self._place = 0

    def identify(self, entries: Sequence[Entry]) -> Iterator[tuple[list[Entry], bool]]:
        """Yield the next transactions with their ids, and whether it is the first or last of all.

        That counts those without an id of their own; each of the two comes by itself.

        Raises:
            ChangedError: they are not those that were there when the file was first read.
        """
        if not self._series.count and all(entry.has_id for entry in entries):
            yield list(entries), False
            return
        digests, self._digest = _digests(self._digest, entries)
        if self._series.digests(self._place, len(digests)) != b"".join(digests):
            raise ChangedError("the file was changed while it was being read")
        following = iter(digests)
        between: list[Entry] = []
        for entry in entries:
            if entry.has_id:
                between.append(entry)
                continue
            whole = b"" if self._place else self._series.whole()
            identified = entry.with_id(_identifier(next(following), self._turn, whole))
            if self._is_keyed:
                identified = identified.with_key(series_key(identified.id_bytes))
            if self._place in {0, self._series.count - 1}:
                yield between, False
                yield [identified], True
                between = []
            else:
                between.append(identified)
            self._place += 1
        yield between, False


def series_key(identifier: bytes) -> str:
    """Return the key that replaces an id for a scoped token, which must send ids with keys."""
    return f"import:{identifier.hex()}"


def _digests(digest: bytes, entries: Sequence[Entry]) -> tuple[list[bytes], bytes]:
    """The running digest at each transaction without an id of its own, and after all of them."""
    digests = []
    for entry in entries:
        if entry.has_id:
            digest = hashlib.sha256(digest + entry.raw).digest()
        else:
            digest = hashlib.sha256(digest + entry.content).digest()
            digests.append(digest[:_KEPT_BYTES])
    return digests, digest


def _identifier(digest: bytes, turn: int, whole: bytes) -> bytes:
    return uuid8(hashlib.sha256(b"%d:" % turn + digest + whole).digest())
