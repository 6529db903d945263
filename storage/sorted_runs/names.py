"""A sorted set of names that supports prefix search.

As in `storage.sorted_runs.runs`, each commit adds a run, and four runs of one level are merged into
one run of the next level, a few thousand names per commit. A name may occur in several runs, so
adding a name needs no lookup. Numbers are big-endian:

    <table>  u32 run number || u32 chunk number -> names, ascending, separated by NUL
             u32 run number || ffffffff -> the run's directory: first name and MAC of each chunk
    meta     <table> -> MAC of `applied` and the manifest || the manifest

Changing or hiding a name requires the MAC key, because the manifest contains each directory's MAC
and is bound to one value of `applied`.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import merge
from itertools import islice
from typing import Final

import msgspec

from bitnexus.storage.index.keyed_sums import NO_KEY, SUM_BYTES, keyed_sum
from bitnexus.storage.lmdb.environment import META, Databases, Transaction
from bitnexus.storage.sorted_runs.runs import APPLIED_KEY, NUMBER, CorruptRunError

MERGED_RUNS: Final = 4
SMALL_RUN: Final = 1_000
"""If the newest run has fewer names than this, it is rewritten together with the new names."""
_CHUNK_BYTES: Final = 4_000
_MERGED_PER_NAME: Final = 8
_MERGED_AT_LEAST: Final = 4_000
_DELETED_ROWS: Final = 1_000
_DIRECTORY: Final = b"\xff" * NUMBER.size
_KEPT_DIRECTORIES: Final = 64
_END: Final = b"\0"

_Entries = list[tuple[bytes, bytes]]


class NameRun(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The manifest entry of a complete run of names."""

    number: int
    level: int
    names: int
    directory_sum: bytes


class NameManifest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The runs that make up a name table. `scrap` lists the run numbers that await deletion."""

    blocks: int = 0
    """The number of blocks whose names are in the table."""
    next_number: int = 0
    runs: tuple[NameRun, ...] = ()
    scrap: tuple[int, ...] = ()


_ENCODER: Final = msgspec.msgpack.Encoder()
_MANIFESTS: Final = msgspec.msgpack.Decoder(NameManifest)
_DIRECTORIES: Final = msgspec.msgpack.Decoder(_Entries)


@dataclass(slots=True)
class NamePlan:
    """The changes that one commit makes to a name table."""

    rows: list[tuple[bytes, bytes]] = field(default_factory=list)
    deleted: list[bytes] = field(default_factory=list)
    manifest: NameManifest = field(default_factory=NameManifest)

    @property
    def size_bytes(self) -> int:
        """The total size of the values to write."""
        return sum(len(value) for _, value in self.rows)


class NameReader:
    """Reads one name table. Not thread-safe."""

    def __init__(self, table: str, databases: Databases, *, sum_key: bytes = NO_KEY) -> None:
        self._key = table.encode()
        self._rows = databases[table]
        self._meta = databases[META]
        self._sum_key = sum_key
        self._directories: dict[bytes, _Entries] = {}

    def manifest(self, txn: Transaction) -> NameManifest:
        """Return the verified manifest. Raises CorruptRunError."""
        applied = txn.get(APPLIED_KEY, b"", db=self._meta)
        raw = txn.get(self._key, b"", db=self._meta)
        found, value = raw[:SUM_BYTES], raw[SUM_BYTES:]
        if found != keyed_sum(self._sum_key, applied + value):
            raise CorruptRunError("its list of users fails its checksum")
        return _MANIFESTS.decode(value)

    def names_from(
        self, txn: Transaction, start: bytes, runs: Sequence[NameRun] | None = None
    ) -> Iterator[bytes]:
        """Yield the distinct names in order, beginning at `start`. Raises CorruptRunError."""
        last = None
        runs = self.manifest(txn).runs if runs is None else runs
        for name in merge(*(self._walk(txn, run, start) for run in runs)):
            if name != last:
                yield name
            last = name

    def _walk(self, txn: Transaction, run: NameRun, start: bytes) -> Iterator[bytes]:
        entries = self._directory(txn, run)
        first = max(0, bisect_right(entries, start, key=lambda entry: entry[0]) - 1)
        for number in range(first, len(entries)):
            chunk = self._read_verified(txn, run, NUMBER.pack(number), entries[number][1])
            names = chunk.split(_END)
            yield from names if names[0] >= start else (name for name in names if name >= start)

    def _directory(self, txn: Transaction, run: NameRun) -> _Entries:
        entries = self._directories.get(run.directory_sum)
        if entries is None:
            entries = _DIRECTORIES.decode(
                self._read_verified(txn, run, _DIRECTORY, run.directory_sum)
            )
            while len(self._directories) >= _KEPT_DIRECTORIES:
                del self._directories[next(iter(self._directories))]
            self._directories[run.directory_sum] = entries
        return entries

    def _read_verified(self, txn: Transaction, run: NameRun, key: bytes, wanted: bytes) -> bytes:
        value = txn.get(NUMBER.pack(run.number) + key, b"", db=self._rows)
        if keyed_sum(self._sum_key, value) != wanted:
            raise CorruptRunError(f"user names in run {run.number} are missing or corrupt")
        return value


class _Target:
    """Builds the chunks and the directory of a new run from names in ascending order."""

    def __init__(self, number: int, sum_key: bytes) -> None:
        self.number = number
        self.names = 0
        self.last = b""
        self._sum_key = sum_key
        self._entries: _Entries = []

    def add(self, names: Sequence[bytes], plan: NamePlan) -> None:
        chunk: list[bytes] = []
        size = 0
        for name in names:
            if chunk and size + len(name) > _CHUNK_BYTES:
                self._put(chunk, plan)
                chunk, size = [], 0
            chunk.append(name)
            size += len(name) + len(_END)
        if chunk:
            self._put(chunk, plan)
            self.last = chunk[-1]
        self.names += len(names)

    def finish(self, plan: NamePlan, *, level: int) -> NameRun:
        value = _ENCODER.encode(self._entries)
        plan.rows.append((NUMBER.pack(self.number) + _DIRECTORY, value))
        return NameRun(self.number, level, self.names, keyed_sum(self._sum_key, value))

    def _put(self, chunk: list[bytes], plan: NamePlan) -> None:
        value = _END.join(chunk)
        key = NUMBER.pack(self.number) + NUMBER.pack(len(self._entries))
        plan.rows.append((key, value))
        self._entries.append((chunk[0], keyed_sum(self._sum_key, value)))


class NameWriter(NameReader):
    """The single writer of one name table."""

    _merge: tuple[tuple[NameRun, ...], _Target] | None = None

    def begin(self, txn: Transaction) -> None:
        """Initialize an empty table."""
        self._put_manifest(txn, NameManifest())

    def plan(self, txn: Transaction, names: Iterable[bytes], *, blocks: int) -> NamePlan:
        """Plan a commit that adds `names` and advances the active merge.

        The table then covers `blocks` blocks. The caller must next call `write` or `forget`. Raises
        CorruptRunError.
        """
        plan = NamePlan()
        manifest = self.manifest(txn)
        runs, scrap, number = list(manifest.runs), list(manifest.scrap), manifest.next_number
        # Start a merge first, because the run added below is not readable yet.
        number = self._begin_merge(runs, scrap, number)
        fresh = sorted(set(names))
        if self._merge is not None:
            self._advance_merge(
                txn, _MERGED_PER_NAME * len(fresh) + _MERGED_AT_LEAST, runs, scrap, plan
            )
        if fresh:
            if runs and _is_small(runs[-1]):
                small = runs.pop()
                scrap.append(small.number)
                fresh = sorted({*fresh, *self._walk(txn, small, b"")})
            target = _Target(number, self._sum_key)
            target.add(fresh, plan)
            runs.append(target.finish(plan, level=0))
            number += 1
        scrap = self._sweep(txn, scrap, plan)
        plan.manifest = NameManifest(blocks, number, tuple(runs), tuple(scrap))
        return plan

    def write(self, txn: Transaction, plan: NamePlan) -> None:
        """Write a plan. The caller must write `applied` first."""
        with txn.cursor(self._rows) as cursor:
            cursor.putmulti(plan.rows)
        for key in plan.deleted:
            txn.delete(key, db=self._rows)
        self._put_manifest(txn, plan.manifest)

    def forget(self) -> None:
        """Abandon the active merge, because the last plan was not written."""
        self._merge = None

    def _put_manifest(self, txn: Transaction, manifest: NameManifest) -> None:
        value = _ENCODER.encode(manifest)
        applied = txn.get(APPLIED_KEY, b"", db=self._meta)
        txn.put(self._key, keyed_sum(self._sum_key, applied + value) + value, db=self._meta)

    def _begin_merge(self, runs: list[NameRun], scrap: list[int], number: int) -> int:
        """Start a merge if one is due and none is active. Return the next free run number."""
        if self._merge is not None:
            return number
        for level in sorted({run.level for run in runs}):
            due = [run for run in runs if run.level == level and not _is_small(run)]
            if len(due) >= MERGED_RUNS:
                self._merge = tuple(due[:MERGED_RUNS]), _Target(number, self._sum_key)
                scrap.append(number)  # garbage until the merge completes
                return number + 1
        return number

    def _advance_merge(
        self, txn: Transaction, quota: int, runs: list[NameRun], scrap: list[int], plan: NamePlan
    ) -> None:
        """Merge up to `quota` distinct names. On completion, replace the source runs."""
        assert self._merge is not None, "a merge must be active"
        sources, target = self._merge
        start = target.last + _END if target.last else b""
        names = list(islice(self.names_from(txn, start, sources), quota))
        target.add(names, plan)
        if len(names) < quota:
            place = runs.index(sources[0])
            runs[:] = [run for run in runs if run not in sources]
            runs.insert(place, target.finish(plan, level=sources[0].level + 1))
            scrap.remove(target.number)
            scrap += [run.number for run in sources]
            self._merge = None

    def _sweep(self, txn: Transaction, scrap: list[int], plan: NamePlan) -> list[int]:
        """Plan the deletion of some garbage runs and return the numbers of the remaining runs."""
        left = [] if self._merge is None else [self._merge[1].number]
        budget = _DELETED_ROWS
        with txn.cursor(self._rows) as cursor:
            for number in scrap:
                if number in left:
                    continue
                prefix = NUMBER.pack(number)
                keys: list[bytes] = []
                is_there = cursor.set_range(prefix)
                while is_there and cursor.key().startswith(prefix) and len(keys) <= budget:
                    keys.append(cursor.key())
                    is_there = cursor.next()
                plan.deleted += keys[:budget]
                if len(keys) > budget:
                    left.append(number)
                budget -= min(budget, len(keys))
        return left


def _is_small(run: NameRun) -> bool:
    return run.level == 0 and run.names < SMALL_RUN
