"""Writes sorted runs (`storage.sorted_runs.runs`): one run per commit, merged incrementally.

No commit waits for a whole merge. A commit of n records advances each active merge by about 4n
records. With commits of similar size, a merge then ends shortly before the next merge of its level
is due. Merging faster would take CPU from the nodes' event loops. Merge state is kept in memory
only, so an interrupted merge restarts and its partial run becomes garbage (`scrap`). Garbage is
also deleted incrementally.

A merge writes its filter incrementally too. If the filter exceeds the memory budget, the merge
reads its sources again for each further window. Every run therefore has a complete filter, and a
larger budget takes effect without a rebuild.

Each commit is planned in a read transaction, which may be slow, and then written.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice, takewhile
from secrets import token_bytes
from typing import Final

import lmdb

from bitnexus.storage.index.keyed_sums import NO_KEY, keyed_sum
from bitnexus.storage.lmdb.environment import Databases, Transaction
from bitnexus.storage.sorted_runs.columns import (
    Columns,
    bytes_of,
    columns_of,
    count_through,
    find_duplicate,
    in_order,
    joined,
    no_records,
)
from bitnexus.storage.sorted_runs.filters import FilterBuilder
from bitnexus.storage.sorted_runs.runs import (
    APPLIED_KEY,
    CHUNK_RECORDS,
    DEFAULT_FILTER_BYTES,
    NUMBER,
    RECORD_BYTES,
    CorruptRunError,
    DuplicateKeyError,
    Manifest,
    ReadSlice,
    Run,
    RunReader,
    chunk_key,
    encode_manifest,
)

MERGED_RUNS: Final = 4
SMALL_RUN: Final = 6 * CHUNK_RECORDS
"""If the newest run is smaller than this, it is rewritten together with the new records. Otherwise
a lightly loaded ledger would create one run per transaction."""

_MERGED_PER_RECORD: Final = 4
_MERGED_AT_LEAST: Final = 4_000
_MARKED_PER_MERGED: Final = 4
"""A further pass for the filter reads this many records in the time of merging one record."""
_SOURCE_CHUNKS: Final = 48
_DELETED_CHUNKS: Final = 1_000

_CHUNK_BYTES: Final = CHUNK_RECORDS * RECORD_BYTES
_PREFETCHED_BYTES: Final = _SOURCE_CHUNKS * _CHUNK_BYTES
"""Consecutive chunks are usually adjacent in the file."""
_SALT_BYTES: Final = 8
type _Row = tuple[bytes, bytes]


@dataclass(slots=True)
class Plan:
    """The changes that one commit makes to one table."""

    chunks: list[_Row] = field(default_factory=list)
    filters: list[_Row] = field(default_factory=list)
    deleted_chunks: list[bytes] = field(default_factory=list)
    deleted_filters: list[bytes] = field(default_factory=list)
    manifest: Manifest = field(default_factory=Manifest)

    @property
    def size_bytes(self) -> int:
        """The total size of the values to write."""
        return sum(len(value) for rows in (self.chunks, self.filters) for _, value in rows)


class _Target:
    """Builds the chunks and the filter of a new run from records in ascending order."""

    def __init__(
        self, number: int, records: int, sum_key: bytes, builder: FilterBuilder | None
    ) -> None:
        self.number = number
        self.records = records
        self._salt = token_bytes(_SALT_BYTES)
        self._sum_key = sum_key
        self._pending = b""
        self._put_count = 0
        self._put_last = bytes(RECORD_BYTES)
        self._first = b""
        self._last = no_records()
        self._places: list[int] = []
        self.filter = builder
        self._filter_sums: list[bytes] = []

    def add(self, records: Columns, plan: Plan) -> None:
        if not records.size:
            return
        if self.filter is not None:
            reject_duplicates(joined((self._last, records)))
            self.filter.mark(records)
        self._places += [int(records[2].min()), int(records[2].max())]
        raw = self._pending + bytes_of(records)
        whole = len(raw) - len(raw) % _CHUNK_BYTES
        for start in range(0, whole, _CHUNK_BYTES):
            self._put(raw[start : start + _CHUNK_BYTES], plan)
        self._first = self._first or raw[:RECORD_BYTES]
        self._last, self._pending = records[:, -1:], raw[whole:]

    def add_filter_part(self, part: bytes, plan: Plan) -> None:
        plan.filters.append((NUMBER.pack(self.number) + NUMBER.pack(len(self._filter_sums)), part))
        self._filter_sums.append(keyed_sum(self._sum_key, part))

    def finish(self, plan: Plan, *, level: int) -> Run:
        if self._pending:
            self._put(self._pending, plan)
        _check_count(self.number, self._put_count, self.records)
        return Run(
            number=self.number,
            level=level,
            records=self.records,
            salt=self._salt,
            first=self._first,
            last=self._put_last,
            filter_sums=tuple(self._filter_sums),
            first_place=min(self._places),
            last_place=max(self._places),
        )

    def _put(self, records: bytes, plan: Plan) -> None:
        self._put_count += len(records) // RECORD_BYTES
        chunk = self._put_last + records
        self._put_last = records[-RECORD_BYTES:]
        plan.chunks.append((chunk_key(self.number, self._salt, chunk, self._sum_key), chunk))


class _Source:
    """A sequential reader of one run."""

    def __init__(self, reader: RunReader, run: Run) -> None:
        self.records = no_records()
        self.has_more = True
        self._reader = reader
        self._run = run
        self._next_key = NUMBER.pack(run.number)
        self._count = 0

    def fill(self, cursor: lmdb.Cursor[bytes]) -> None:
        """Read the next chunks if the buffer is empty."""
        if self.records.size or not self.has_more:
            return
        keys = _keys_from(cursor, self._next_key, self._run.number)
        chunks: list[bytes] = []
        for key in islice(keys, _SOURCE_CHUNKS):
            if not chunks and self._run.level:  # a new run is still in the page cache
                self._reader.prefetch_chunks(key, 0, _PREFETCHED_BYTES)
            chunks.append(self._reader.chunk_at(cursor, self._run)[RECORD_BYTES:])
            self._next_key = key + b"\x00"
        self.records = columns_of(b"".join(chunks))
        self.has_more = next(keys, None) is not None
        self._count += self.records.shape[1]
        if not self.has_more:
            _check_count(self._run.number, self._count, self._run.records)

    def take_through(self, border: Columns | None) -> Columns:
        """Remove and return the buffered records up to `border`, or all records if it is None."""
        size = self.records.shape[1]
        count = size if border is None else count_through(self.records, border)
        taken, self.records = self.records[:, :count], self.records[:, count:]
        return taken


class _Merge:
    """An incremental merge of several runs of one level into one run."""

    def __init__(self, reader: RunReader, runs: tuple[Run, ...], target: _Target) -> None:
        self.runs = runs
        self.target = target
        self._sources = [_Source(reader, run) for run in runs]
        self._reader = reader
        self._unmarked: list[_Source] = []
        """The sources that a further window of the filter still needs."""
        self._parts: Iterator[bytes] | None = None

    @property
    def level(self) -> int:
        return self.runs[0].level

    def advance(self, cursor: lmdb.Cursor[bytes], quota: int, plan: Plan) -> Run | None:
        """Merge about `quota` records. Return the merged run if the merge is complete."""
        builder = self.target.filter
        while quota > 0:
            if any(source.records.size or source.has_more for source in self._sources):
                merged = self._take(cursor)
                self.target.add(merged, plan)
                quota -= merged.shape[1]
            elif builder is not None and not builder.is_complete:
                quota -= self._advance_filter(builder, cursor, plan)
            else:
                return self.target.finish(plan, level=self.level + 1)
        return None

    def _advance_filter(
        self, builder: FilterBuilder, cursor: lmdb.Cursor[bytes], plan: Plan
    ) -> int:
        """Mark more keys or write one part. Return the work, in merged records."""
        if self._unmarked:
            source = self._unmarked[-1]
            source.fill(cursor)
            records = source.take_through(None)
            builder.mark(records)
            if not source.has_more:
                self._unmarked.pop()
            return len(records[0]) // _MARKED_PER_MERGED
        self._parts = self._parts or builder.take_parts()
        if part := next(self._parts, b""):
            self.target.add_filter_part(part, plan)
        else:
            self._parts, self._unmarked = None, [_Source(self._reader, run) for run in self.runs]
        return len(part) // RECORD_BYTES

    def _take(self, cursor: lmdb.Cursor[bytes]) -> Columns:
        """Take the next records of all sources, in order."""
        for source in self._sources:
            source.fill(cursor)
        # Stop at the smallest buffered maximum, because unread records could sort before the rest.
        lasts = [one.records[:, -1:] for one in self._sources if one.has_more]
        border = min(lasts, key=bytes_of, default=None)
        return in_order(joined([source.take_through(border) for source in self._sources]))


class RunWriter(RunReader):
    """The single writer of one table."""

    def __init__(
        self,
        table: str,
        databases: Databases,
        *,
        filtered: bool,
        sum_key: bytes = NO_KEY,
        filter_bytes: int = DEFAULT_FILTER_BYTES,
        read_slice: ReadSlice = lambda *_: b"",
    ) -> None:
        """Open the table named `table` for writing.

        A `filtered` table has unique keys and a Bloom filter per run, for lookups that mostly miss.
        Duplicate keys are detected when a sort or merge makes them adjacent.
        """
        super().__init__(
            table, databases, sum_key=sum_key, filter_bytes=filter_bytes, read_slice=read_slice
        )
        self._write_key = sum_key
        self._filtered = filtered
        self._merges: list[_Merge] = []

    def begin(self, txn: Transaction) -> None:
        """Initialize an empty table."""
        self._put_manifest(txn, Manifest())

    def plan(self, txn: Transaction, records: Columns) -> Plan:
        """Plan a new run for `records` and advance the active merges.

        The records must come later in the chain than all stored records. The caller must next call
        `write` or `forget`. Raises CorruptRunError, or DuplicateKeyError for a duplicate key.
        """
        plan = Plan()
        manifest = self.manifest(txn)
        runs, scrap, number = list(manifest.runs), list(manifest.scrap), manifest.next_number
        with txn.cursor(self.chunks) as cursor:
            # Start merges first, because the run added below is not readable yet.
            number = self._begin_merges(runs, scrap, number)
            if records.size:
                records = in_order(joined((self._take_small(cursor, runs, scrap), records)))
                runs.append(self._add_run(number, records, plan))
                number += 1
            quota = _MERGED_PER_RECORD * records.shape[1] + _MERGED_AT_LEAST
            for merge in tuple(self._merges):
                merged = merge.advance(cursor, quota, plan)
                if merged is not None:
                    self._finish(merge, merged, runs, scrap)
            with txn.cursor(self.filters) as filters:
                scrap = self._sweep(cursor, filters, scrap, plan)
        plan.manifest = Manifest(number, tuple(runs), tuple(scrap))
        return plan

    def write(self, txn: Transaction, plan: Plan) -> None:
        """Write a plan. This has no other side effects, so it can be retried.

        The caller must write `applied` first, because the manifest's MAC covers it.
        """
        for database, rows, deleted in (
            (self.chunks, plan.chunks, plan.deleted_chunks),
            (self.filters, plan.filters, plan.deleted_filters),
        ):
            with txn.cursor(database) as cursor:
                cursor.putmulti(rows)
            for key in deleted:
                txn.delete(key, db=database)
        self._put_manifest(txn, plan.manifest)

    def forget(self) -> None:
        """Abandon the active merges, because the last plan was not written."""
        self._merges.clear()

    def _put_manifest(self, txn: Transaction, manifest: Manifest) -> None:
        applied = txn.get(APPLIED_KEY, b"", db=self.meta)
        value = encode_manifest(manifest, applied=applied, sum_key=self._write_key)
        txn.put(self.key, value, db=self.meta)

    def _new_target(self, number: int, records: int, filter_bytes: int) -> _Target:
        builder = FilterBuilder(records, filter_bytes) if self._filtered else None
        return _Target(number, records, self._write_key, builder)

    def _take_small(self, cursor: lmdb.Cursor[bytes], runs: list[Run], scrap: list[int]) -> Columns:
        """If the newest run is small, remove it from `runs` and return its records."""
        if not (runs and _is_small(runs[-1])):
            return no_records()
        small = runs.pop()
        scrap.append(small.number)
        source = _Source(self, small)
        parts = []
        while source.has_more:
            source.fill(cursor)
            parts.append(source.take_through(None))
        return joined(parts)

    def _add_run(self, number: int, records: Columns, plan: Plan) -> Run:
        target = self._new_target(number, records.shape[1], records.nbytes)  # a single window
        target.add(records, plan)
        for part in target.filter.take_parts() if target.filter else ():
            target.add_filter_part(part, plan)
        return target.finish(plan, level=0)

    def _begin_merges(self, runs: list[Run], scrap: list[int], number: int) -> int:
        """Start the pending merges, at most one per level, and return the next free run number."""
        busy = {merge.level for merge in self._merges}
        for level in {run.level for run in runs} - busy:
            due = [run for run in runs if run.level == level and not _is_small(run)]
            if len(due) >= MERGED_RUNS:
                oldest = tuple(due[:MERGED_RUNS])
                records = sum(run.records for run in oldest)
                target = self._new_target(number, records, self._filter_bytes)
                self._merges.append(_Merge(self, oldest, target))
                scrap.append(number)  # garbage until the merge completes
                number += 1
        return number

    def _finish(self, merge: _Merge, merged: Run, runs: list[Run], scrap: list[int]) -> None:
        """Replace the source runs with the merged run."""
        self._merges.remove(merge)
        start = runs.index(merge.runs[0])
        runs[start : start + len(merge.runs)] = [merged]
        scrap.remove(merge.target.number)
        scrap += [run.number for run in merge.runs]

    def _sweep(
        self,
        cursor: lmdb.Cursor[bytes],
        filters: lmdb.Cursor[bytes],
        scrap: list[int],
        plan: Plan,
    ) -> list[int]:
        """Plan the deletion of some garbage runs and return the numbers of the remaining runs."""
        left = [merge.target.number for merge in self._merges]
        budget = _DELETED_CHUNKS + len(plan.chunks)  # more than the commit adds
        for number in scrap:
            if number in left:
                continue
            first = NUMBER.pack(number)
            keys = list(islice(_keys_from(cursor, first, number), budget + 1))
            plan.deleted_chunks += keys[:budget]
            if len(keys) > budget:
                for key in keys[:budget:_SOURCE_CHUNKS]:  # LMDB reads a page before it frees it
                    self.prefetch_chunks(key, 0, _PREFETCHED_BYTES)
                left.append(number)
            else:
                plan.deleted_filters += _keys_from(filters, first, number)
            budget -= min(budget, len(keys))
        return left


def _is_small(run: Run) -> bool:
    return run.level == 0 and run.records < SMALL_RUN


def reject_duplicates(records: Columns) -> None:
    """Raise DuplicateKeyError if two adjacent records have the same key."""
    at = find_duplicate(records)
    if at is not None:
        raise DuplicateKeyError(
            bytes_of(records[:, at : at + 1]), bytes_of(records[:, at + 1 : at + 2])
        )


def _check_count(number: int, found: int, expected: int) -> None:
    if found != expected:
        raise CorruptRunError(f"run {number} has {found} records, but {expected} are expected")


def _keys_from(cursor: lmdb.Cursor[bytes], key: bytes, number: int) -> Iterator[bytes]:
    """Iterate over one run's row keys from `key`, positioning the cursor on each row."""
    if not cursor.set_range(key):
        return iter(())
    return takewhile(NUMBER.pack(number + 1).__gt__, cursor.iternext(values=False))
