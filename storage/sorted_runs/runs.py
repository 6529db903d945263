"""Sorted runs: look-ups whose cost grows neither with the chain nor with ids in random order.

A B-tree that takes keys in random order copies a page for each of them. Here records are written
in order only: each commit adds a *run*, sorted, and four runs of one level are merged into one of
the next (`storage.sorted_runs.merging`). After n commits there are some 4 x log4(n) runs, and each
record was written log4(n) times. One run for each level would be fewer to look in, and each record
would be written five times as often. The manifest names the runs in the order of time, the oldest
first.

A record is a key of 16 bytes and a place in the chain of 8 bytes; `CHUNK_RECORDS` of them, and the
one before them, fill a page of LMDB. A *filter* for each run (`storage.sorted_runs.filters`) rules
out most keys that are not in it. Three sub-databases for a table, numbers big-endian:

    <table>          u32 number of a run || last record of the chunk || sum of the run's salt and
                     the chunk -> last record of the chunk before, records, ascending
    <table>-filters  u32 number of a run || u32 number of a part -> cells; a table may have none
    meta             <table> -> sum of `applied` and of what follows || the manifest
                     applied -> how far the tables reach, first as u64; a table may have none

Nobody can change or hide a row without the key of the sums (`storage.index.keyed_sums`). Each chunk
names the last record before it, and the manifest the first and the last one of each run: so a key
that no chunk answers for is damage, and never "unknown". The manifest holds the sums of the
filters, and fits one state of `applied`, which never goes back. The salt of a run is random: no
chunk of another run fits, not even of one that had the same number before the files were set back.
What was compared may be changed afterwards: chunks and the manifest are compared at each read, and
filters are looked at in memory. Relies on LMDB's transactions for all that must change at once.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from functools import partial
from struct import Struct
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.storage.index.keyed_sums import NO_KEY, SUM_BYTES, keyed_sum
from bitnexus.storage.lmdb.environment import META, MIB
from bitnexus.storage.sorted_runs import lazy_numpy as np
from bitnexus.storage.sorted_runs.columns import bytes_of
from bitnexus.storage.sorted_runs.filters import count_cells, make_sieve

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import lmdb

    from bitnexus.storage.lmdb.environment import BufferTransaction, Databases, Transaction
    from bitnexus.storage.sorted_runs.columns import Columns

    _Cursor = lmdb.Cursor[bytes] | lmdb.Cursor[memoryview]

KEY_BYTES: Final = 16
RECORD_BYTES: Final = 24
CHUNK_RECORDS: Final = 169
"""With the record before them and a header of 16 bytes they take exactly one of LMDB's pages."""
NUMBER: Final = Struct(">I")
REACH_KEY: Final = b"applied"
FILTER_MEMORY_BYTES: Final = 64 * MIB
"""Filters of 32 million records. What does not fit is read and compared again each time."""

_PROBED_KEYS: Final = 16
"""To sieve so many takes longer than to look whether a run has any key between them."""
_REACH_BYTES: Final = 8
_FILTERS: Final = "-filters"
_LAST_PLACE: Final = b"\xff" * (RECORD_BYTES - KEY_BYTES)


class Run(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A run that holds."""

    number: int
    level: int
    records: int
    salt: bytes
    """In the sums of its chunks."""
    first: bytes
    last: bytes
    """Its first and its last record."""
    filter_sums: tuple[bytes, ...]
    """The sum of each part of its filter; none where it has no filter."""
    first_place: int
    last_place: int
    """Between these all of its places are, and those of no other run: each is a time of its own."""


class Manifest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Which runs make up a table, the oldest first; `scrap` are numbers that hold nothing."""

    next_number: int = 0
    runs: tuple[Run, ...] = ()
    scrap: tuple[int, ...] = ()


_MANIFEST_ENCODER: Final = msgspec.msgpack.Encoder()
_MANIFEST_DECODER: Final = msgspec.msgpack.Decoder(Manifest)


class MisplacedChunkError(Exception):
    """What is stored as a chunk or as a manifest is none: the table cannot be trusted."""


class DoubledKeyError(Exception):
    """A key of a table whose keys are unique stands there twice."""

    def __init__(self, first: bytes, second: bytes) -> None:
        super().__init__(f"{first[:KEY_BYTES].hex()} has two places")
        self.first = first
        self.second = second


def databases_of(table: str) -> tuple[str, str]:
    """The sub-databases that a table needs beside `META`."""
    return table, table + _FILTERS


class RunReader:
    """Looks up in one table. For one thread at a time."""

    def __init__(self, table: str, databases: Databases, *, sum_key: bytes | None = NO_KEY) -> None:
        """Read the table of this name, whose sums are made with `sum_key`.

        None compares no sums: what is found then proves nothing, and must be compared by the caller
        with what it should be.
        """
        self.key = table.encode()
        self.meta = databases[META]
        self.chunks = databases[table]
        self.filters = databases[table + _FILTERS]
        self.sum_key = sum_key
        self.least_reach = b""
        """How far the table reaches at least, as a u64: an older state of it is damage."""
        self._read = (b"", b""), Manifest()
        self._parts: dict[bytes, bytes] = {}
        """Parts of filters by their sums, those that were used last at the end."""
        self._parts_bytes = 0

    def manifest(self, txn: Transaction | BufferTransaction) -> Manifest:
        """Return the manifest as of the transaction; raises MisplacedChunkError."""
        reach = bytes(txn.get(REACH_KEY, b"", db=self.meta))
        raw = bytes(txn.get(self.key, b"", db=self.meta))
        known, manifest = self._read
        if (reach, raw) != known:
            manifest = self._decode_manifest(reach, raw)
            self._read = (reach, raw), manifest
            self._forget_parts({one for run in manifest.runs for one in run.filter_sums})
        if reach[:_REACH_BYTES] < self.least_reach:
            raise MisplacedChunkError("it is an older state of the index")
        self.least_reach = reach[:_REACH_BYTES]
        return manifest

    def find(
        self, txn: BufferTransaction, keys: Sequence[bytes], *, max_level: int | None = None
    ) -> dict[bytes, bytes]:
        """Return the place of each key that is there; raises MisplacedChunkError.

        The newest runs are asked first, since who asks again does so soon; only those up to
        `max_level`, if that is given.
        """
        found: dict[bytes, bytes] = {}
        if not keys:
            return found
        sieve, least, greatest = None, min(keys), max(keys)
        with txn.cursor(self.chunks) as cursor:
            for run in reversed(self.manifest(txn).runs):
                if max_level is not None and run.level > max_level:
                    break  # those before it are of this level, or of a higher one
                if len(found) == len(keys):
                    break
                if run.last[:KEY_BYTES] < least or greatest < run.first[:KEY_BYTES]:
                    continue  # so it is with ids in the order of time
                if sieve is None:
                    if len(keys) >= _PROBED_KEYS and self._next_key(cursor, run, least) > greatest:
                        continue  # a few other ids, such as that of genesis, widen a run
                    sieve = make_sieve(keys)
                part_of = partial(self._filter_part, txn, run)
                is_filtered = run.filter_sums and self.sum_key is not None
                for key in sieve(count_cells(run.records), part_of) if is_filtered else keys:
                    place = None if key in found else self._find(cursor, run, key)
                    if place is not None:
                        found[key] = place
        return found

    def find_missing(self, txn: BufferTransaction, records: Columns) -> bytes | None:
        """Return the first of some records, which are in order, that is not in the table.

        Raises MisplacedChunkError.
        """
        places = records[2]
        is_left = np.ones(len(places), np.bool_)
        with txn.cursor(self.chunks) as cursor:
            for run in self.manifest(txn).runs:
                is_here = (places >= run.first_place) & (places <= run.last_place)
                if is_here.any():
                    is_left &= ~is_here
                    missing = self._find_missing(cursor, run, bytes_of(records[:, is_here]))
                    if missing is not None:
                        return missing
        return bytes_of(records[:, is_left])[:RECORD_BYTES] or None

    def scan(
        self, txn: Transaction, key: bytes, *, after: bytes | None, newest_first: bool
    ) -> Iterator[bytes]:
        """Yield the places of one key strictly beyond `after`; raises MisplacedChunkError.

        They ascend, or descend where `newest_first`.
        """
        runs = self.manifest(txn).runs
        with txn.cursor(self.chunks) as cursor:
            for run in reversed(runs) if newest_first else runs:
                if newest_first:
                    yield from self._scan_back(cursor, run, key, after or _LAST_PLACE)
                else:
                    yield from self._scan_on(cursor, run, key, after or b"")

    def chunk_at(self, cursor: _Cursor, run: Run) -> bytes:
        """Return the chunk under a cursor, once it is certain that it is of this run.

        Raises MisplacedChunkError.
        """
        key, chunk = bytes(cursor.key()), bytes(cursor.value())
        if self.sum_key is None:
            is_right = key[:-SUM_BYTES] == NUMBER.pack(run.number) + chunk[-RECORD_BYTES:]
        else:
            is_right = key == chunk_key(run.number, run.salt, chunk, self.sum_key)
        if not is_right or len(chunk) < 2 * RECORD_BYTES or len(chunk) % RECORD_BYTES:
            raise _missing_chunk(run)
        return chunk

    def _decode_manifest(self, reach: bytes, raw: bytes) -> Manifest:
        found, value = raw[:SUM_BYTES], raw[SUM_BYTES:]
        if self.sum_key is not None and found != keyed_sum(self.sum_key, reach + value):
            raise MisplacedChunkError("its list of runs has another sum")
        try:
            return _MANIFEST_DECODER.decode(value)
        except msgspec.MsgspecError as error:
            raise MisplacedChunkError("its list of runs cannot be decoded") from error

    def _filter_part(self, txn: BufferTransaction, run: Run, number: int) -> bytes:
        """Return a part of a filter from memory: in the file it may be changed at any time."""
        assert self.sum_key is not None, "filters are for those who can compare them"
        wanted = run.filter_sums[number]
        part = self._parts.pop(wanted, None)
        if part is None:
            key = NUMBER.pack(run.number) + NUMBER.pack(number)
            part = bytes(txn.get(key, b"", db=self.filters))
            if keyed_sum(self.sum_key, part) != wanted:
                raise MisplacedChunkError(f"the filter of run {run.number} has another sum")
            self._parts_bytes += len(part)
            while self._parts and self._parts_bytes > FILTER_MEMORY_BYTES:
                self._parts_bytes -= len(self._parts.pop(next(iter(self._parts))))
        self._parts[wanted] = part
        return part

    def _forget_parts(self, wanted: set[bytes]) -> None:
        """Keep only these parts of filters in memory."""
        self._parts = {one: part for one, part in self._parts.items() if one in wanted}
        self._parts_bytes = sum(map(len, self._parts.values()))

    def _find(self, cursor: _Cursor, run: Run, key: bytes) -> bytes | None:
        """Return the place of a key in one run."""
        chunk = self._chunk_for(cursor, run, key)
        at = _position(chunk, key)
        return None if at < 0 else chunk[at + KEY_BYTES : at + RECORD_BYTES]

    def _next_key(self, cursor: _Cursor, run: Run, key: bytes) -> bytes:
        """Return the least key of a run that is not below `key`; the run must have one."""
        chunk = self._chunk_for(cursor, run, key)
        starts = range(RECORD_BYTES, len(chunk), RECORD_BYTES)
        at = starts[bisect_left(starts, key, key=partial(_record, chunk))]
        return chunk[at : at + KEY_BYTES]

    def _find_missing(self, cursor: _Cursor, run: Run, wanted: bytes) -> bytes | None:
        """Return the first of some records, which are in order, that is not in one run."""
        chunk = b""
        for at in range(0, len(wanted), RECORD_BYTES):
            record = wanted[at : at + RECORD_BYTES]
            if record > chunk[-RECORD_BYTES:]:
                chunk = self._chunk_for(cursor, run, record)
            if _position(chunk, record) < 0:
                return record
        return None

    def _scan_on(self, cursor: _Cursor, run: Run, key: bytes, after: bytes) -> Iterator[bytes]:
        """Yield a key's places in one run that are greater than `after`."""
        border = key + after
        for chunk in self._chunks_on(cursor, run, border):
            starts = range(RECORD_BYTES, len(chunk), RECORD_BYTES)
            for at in starts[bisect_right(starts, border, key=partial(_record, chunk)) :]:
                if not chunk.startswith(key, at):
                    return
                yield chunk[at + KEY_BYTES : at + RECORD_BYTES]

    def _scan_back(self, cursor: _Cursor, run: Run, key: bytes, before: bytes) -> Iterator[bytes]:
        """Yield a key's places in one run that are less than `before`, descending."""
        border = key + before
        for chunk in self._chunks_back(cursor, run, border):
            starts = range(RECORD_BYTES, len(chunk), RECORD_BYTES)
            for at in reversed(starts[: bisect_left(starts, border, key=partial(_record, chunk))]):
                if not chunk.startswith(key, at):
                    return
                yield chunk[at + KEY_BYTES : at + RECORD_BYTES]

    def _chunks_on(self, cursor: _Cursor, run: Run, border: bytes) -> Iterator[bytes]:
        """Yield the chunks of a run that reach to `border` or beyond it, ascending."""
        chunk = self._chunk_for(cursor, run, border)
        while chunk:
            yield chunk
            before, chunk = chunk, b""
            if before[-RECORD_BYTES:] != run.last:
                cursor.next()
                chunk = self.chunk_at(cursor, run)
                _check_neighbours(run, before, chunk)

    def _chunks_back(self, cursor: _Cursor, run: Run, border: bytes) -> Iterator[bytes]:
        """Yield the chunks of a run that begin below `border`, and maybe one more, descending."""
        chunk = self._chunk_for(cursor, run, min(border, run.last))
        while chunk:
            yield chunk
            after, chunk = chunk, b""
            if _first_of(after) != run.first:
                cursor.prev()
                chunk = self.chunk_at(cursor, run)
                _check_neighbours(run, chunk, after)

    def _chunk_for(self, cursor: _Cursor, run: Run, border: bytes) -> bytes:
        """Return the first chunk of a run that does not end below `border`; b"" where all do.

        Raises MisplacedChunkError where it is missing.
        """
        if border > run.last:
            return b""
        cursor.set_range(NUMBER.pack(run.number) + border)
        chunk = self.chunk_at(cursor, run)
        # Else the one before it, which is gone, would not end below the border either.
        if chunk[:RECORD_BYTES] >= border and _first_of(chunk) != run.first:
            raise _missing_chunk(run)
        return chunk


def chunk_key(number: int, salt: bytes, chunk: bytes, sum_key: bytes) -> bytes:
    """Return where a chunk stands, and what it is known by; `salt` is that of its run."""
    return NUMBER.pack(number) + chunk[-RECORD_BYTES:] + keyed_sum(sum_key, salt + chunk)


def encode_manifest(manifest: Manifest, *, reach: bytes, sum_key: bytes) -> bytes:
    """Return the value stored for a manifest; `reach` is what stands under `REACH_KEY`."""
    value = _MANIFEST_ENCODER.encode(manifest)
    return keyed_sum(sum_key, reach + value) + value


def _check_neighbours(run: Run, earlier: bytes, later: bytes) -> None:
    if earlier[-RECORD_BYTES:] != later[:RECORD_BYTES]:
        raise _missing_chunk(run)


def _missing_chunk(run: Run) -> MisplacedChunkError:
    return MisplacedChunkError(f"a chunk of run {run.number} is missing, or another one")


def _first_of(chunk: bytes) -> bytes:
    return chunk[RECORD_BYTES : 2 * RECORD_BYTES]


def _position(chunk: bytes, start: bytes) -> int:
    """Return where a chunk has a record that starts so, -1 where it has none."""
    at = chunk.find(start, RECORD_BYTES)
    while at > 0 and at % RECORD_BYTES:
        at = chunk.find(start, at + 1)
    return at


def _record(chunk: bytes, at: int) -> bytes:
    return chunk[at : at + RECORD_BYTES]
