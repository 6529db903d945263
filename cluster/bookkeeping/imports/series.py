"""Derives ids for the JSON transactions that have none. The ids are the same in every run.

A transaction's id is derived from a running digest of the file up to that transaction. A file that
has grown therefore keeps its earlier ids, and two equal transactions get different ids. The first
id also depends on the whole file, which distinguishes an interrupted import from another file that
starts with the same lines. `turn` counts the deliberate copies that `--again` makes.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import BinaryIO, Final

from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry
from bitnexus.node.protocol.input.operations import IMPORT_ROW_PREFIX
from bitnexus.node.protocol.input.references import uuid8

_KEPT_BYTES: Final = 16
"""Each stored digest is truncated to the size of an id."""


class Series:
    """The running digests of a file. They are stored in a scratch file to keep memory constant."""

    def __init__(self, kept: BinaryIO) -> None:
        self.count = 0
        """How many transactions have no id of their own."""
        self._digest = b""
        self._kept = kept

    def add(self, entries: Sequence[ImportEntry]) -> None:
        """Add the next transactions during the first pass."""
        for entry in entries:
            hashed = entry.raw if entry.has_id else entry.content
            self._digest = hashlib.sha256(self._digest + hashed).digest()
            if not entry.has_id:
                self._kept.write(self._digest[:_KEPT_BYTES])
                self.count += 1

    def identifier(self, place: int, turn: int, *, is_alone: bool = False) -> bytes:
        """Return the id of the transaction at `place` among those without an id.

        If `is_alone` is true, return the id that the transaction would have if it ended the file.
        """
        self._kept.seek(place * _KEPT_BYTES)
        digest, whole = self._kept.read(_KEPT_BYTES), b""
        if place == 0:
            whole = digest if is_alone else self.whole()
        return uuid8(hashlib.sha256(b"%d:" % turn + digest + whole).digest())

    def whole(self) -> bytes:
        """Return the digest of the whole file."""
        return self._digest[:_KEPT_BYTES]

    def identify(
        self, parts: Iterable[list[ImportEntry]], turn: int, *, is_keyed: bool
    ) -> Iterator[tuple[list[ImportEntry], bool]]:
        """Yield the added transactions in groups with their ids, and whether to send a group alone.

        The first and the last transaction with a derived id each form such a group.
        """
        place = 0
        for part in parts:
            between: list[ImportEntry] = []
            for entry in part:
                if entry.has_id:
                    between.append(entry)
                    continue
                identified = entry.with_id(self.identifier(place, turn))
                if is_keyed:
                    identified = identified.with_key(series_key(identified.id_bytes))
                if place in {0, self.count - 1}:
                    yield between, False
                    yield [identified], True
                    between = []
                else:
                    between.append(identified)
                place += 1
            yield between, False


def series_key(identifier: bytes) -> str:
    """Return the idempotency key that a scoped token sends instead of a derived id."""
    return IMPORT_ROW_PREFIX + identifier.hex()
