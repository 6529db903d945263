"""Finds the ids that occur more than once in a file, with 24 bytes of memory for each id."""

from array import array
from collections.abc import Iterable, Iterator
from typing import Final

from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry

_BUCKETS: Final = 256


class RepeatedIds:
    """The 64-bit hashes of ids and contents, in buckets that are searched one at a time."""

    def __init__(self, *, allow_equal: bool) -> None:
        """If `allow_equal` is true, an id may be repeated with the same content."""
        self._allow_equal = allow_equal
        self._buckets = [array("q") for _ in range(_BUCKETS)]

    def add(self, entries: Iterable[ImportEntry]) -> None:
        """Add entries, each of which must have an id."""
        for entry in entries:
            key = hash(entry.id_bytes)
            self._buckets[key % _BUCKETS].fromlist([key, hash(entry.raw), entry.line])

    def find(self) -> Iterator[tuple[int, int]]:
        """For each repeated id, yield its line and the line where the id first occurs."""
        for bucket in self._buckets:
            keys = bucket[::3]
            if len(set(keys)) == len(keys):
                continue
            first: dict[int, int] = {}
            for at in range(0, len(bucket), 3):
                earlier = first.setdefault(bucket[at], at)
                if earlier != at and not (
                    self._allow_equal and bucket[earlier + 1] == bucket[at + 1]
                ):
                    yield bucket[at + 2], bucket[earlier + 2]
