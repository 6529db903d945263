"""Derives ids for the JSON transactions that have none. The ids are the same in every run.

A transaction's id is derived from a running digest of the file up to that transaction. A file that
has grown therefore keeps its earlier ids, and two equal transactions get different ids. The first
id also depends on the whole file, which distinguishes an interrupted import from another file that
starts with the same lines. `turn` counts the deliberate copies that `--again` makes.
"""

import hashlib
from collections.abc import Iterator, Sequence
from typing import BinaryIO, Final

from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry, contents_without_ids, with_ids
from bitnexus.node.protocol.input.operations import IMPORT_ROW_PREFIX
from bitnexus.node.protocol.input.references import uuid8, uuid8s

_KEPT_BYTES: Final = 16
"""Each stored digest is truncated to the size of an id."""


class Series:
    """The running digests of a file. They are stored in a scratch file to keep memory constant."""

    def __init__(self, kept: BinaryIO) -> None:
        self.count = 0
        """How many transactions have no id of their own."""
        self.has_own_ids = False
        self._digest = b""
        self._kept = kept

    def add(self, entries: Sequence[ImportEntry]) -> None:
        """Add the next transactions during the first pass."""
        digests, self._digest = _digests(self._digest, entries)
        self._kept.write(b"".join(digests))
        self.count += len(digests)
        self.has_own_ids |= len(digests) < len(entries)

    def identifier(self, place: int, turn: int, *, is_alone: bool = False) -> bytes:
        """Return the id of the transaction at `place` among those without an id.

        If `is_alone` is true, return the id that the transaction would have if it ended the file.
        """
        digest = self.digests(place, 1)
        whole = b""
        if place == 0:
            whole = digest if is_alone else self._digest[:_KEPT_BYTES]
        return _identifier(digest, turn, whole)

    def whole(self) -> bytes:
        """Return the digest of the whole file."""
        return self._digest[:_KEPT_BYTES]

    def digests(self, first: int, count: int) -> bytes:
        """Return the digests of consecutive transactions."""
        self._kept.seek(first * _KEPT_BYTES)
        return self._kept.read(count * _KEPT_BYTES)


class Numbering:
    """Assigns the ids for one import of a file, after the whole file was added to its series."""

    def __init__(self, series: Series, turn: int, *, is_keyed: bool) -> None:
        self._is_keyed = is_keyed
        self._series = series
        self._turn = turn
        self._place = 0

    def identify(self, entries: Sequence[ImportEntry]) -> Iterator[tuple[list[ImportEntry], bool]]:
        """Yield groups of transactions with their ids, and whether the group must be sent alone.

        The first and the last transaction with a derived id each form such a group.
        """
        if not self._series.count:
            yield list(entries), False
            return
        joined = self._series.digests(self._place, len(entries))
        digests = [joined[at : at + _KEPT_BYTES] for at in range(0, len(joined), _KEPT_BYTES)]
        is_inner = self._place > 0 and self._place + len(entries) < self._series.count
        if is_inner and not self._is_keyed and not self._series.has_own_ids:
            self._place += len(digests)
            yield with_ids(entries, _identifiers(digests, self._turn)), False
            return
        following = iter(digests)
        between: list[ImportEntry] = []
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
    """Return the idempotency key that a scoped token sends instead of a derived id."""
    return IMPORT_ROW_PREFIX + identifier.hex()


def _digests(digest: bytes, entries: Sequence[ImportEntry]) -> tuple[list[bytes], bytes]:
    """Return the running digest at each transaction without an id, and the final digest."""
    digests, sha256 = [], hashlib.sha256
    if (contents := contents_without_ids(entries)) is not None:  # the usual case, in bulk
        return [(digest := sha256(digest + one).digest())[:_KEPT_BYTES] for one in contents], digest
    for entry in entries:
        if entry.has_id:
            digest = sha256(digest + entry.raw).digest()
        else:
            digest = sha256(digest + entry.content).digest()
            digests.append(digest[:_KEPT_BYTES])
    return digests, digest


def _identifier(digest: bytes, turn: int, whole: bytes) -> bytes:
    return uuid8(hashlib.sha256(b"%d:" % turn + digest + whole).digest())


def _identifiers(digests: Sequence[bytes], turn: int) -> list[bytes]:
    """Apply `_identifier` to many transactions, none of which is the first of its file."""
    prefix, sha256 = b"%d:" % turn, hashlib.sha256
    return uuid8s([sha256(prefix + digest).digest() for digest in digests])
