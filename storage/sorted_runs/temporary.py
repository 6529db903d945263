"""A sorted-run table in a temporary directory (TMPDIR), for data that does not fit in memory.

The directory is deleted when the object is collected or the process exits. Not thread-safe.
"""

import shutil
import tempfile
import weakref
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from bitnexus.storage.errors import StorageFailedError
from bitnexus.storage.lmdb.environment import (
    MIB,
    Databases,
    Environment,
    Layout,
    Transaction,
    create_environment,
)
from bitnexus.storage.sorted_runs.columns import columns_at
from bitnexus.storage.sorted_runs.merging import RunWriter
from bitnexus.storage.sorted_runs.runs import databases_of

_TABLE: Final = "rows"
_LAYOUT: Final = Layout("temporary", 1, databases_of(_TABLE))


class TemporaryTable:
    """A multimap from 16-byte keys to integers."""

    def __init__(self, *, unique: bool) -> None:
        """Create the table, with a Bloom filter if keys are `unique`. Raises StorageError."""
        try:
            directory = Path(tempfile.mkdtemp(prefix="bitnexus-"))
        except OSError as error:
            raise StorageFailedError(Path("TMPDIR"), error) from error
        self._end = weakref.finalize(self, shutil.rmtree, directory)
        create_environment(directory / "rows", _LAYOUT, map_bytes=64 * MIB, fill=_fill)
        environment = Environment(directory / "rows", _LAYOUT, readonly=False, reserve_bytes=0)
        # Finalizers run in the reverse order.
        self._closed = weakref.finalize(self, environment.close)
        self._environment = environment
        self._runs = RunWriter(_TABLE, environment.databases, filtered=unique)

    def add(self, keys: Sequence[bytes], numbers: Iterable[Sequence[int]]) -> None:
        """Add `keys`, paired in order with the integers in `numbers`. Raises StorageError."""
        records = columns_at(keys, numbers)
        plan = self._environment.read(lambda txn: self._runs.plan(txn, records))
        self._environment.write(
            lambda txn: self._runs.write(txn, plan),
            needed_bytes=plan.size_bytes,
            may_use_reserve=True,
        )

    def known(self, keys: Sequence[bytes]) -> set[bytes]:
        """Return the subset of `keys` that is in the table. Raises StorageError."""
        return set(self._environment.read_buffers(lambda txn: self._runs.find(txn, keys)))

    def numbers_of(self, key: bytes) -> list[int]:
        """Return the numbers stored under `key`, ascending within each run."""

        def work(txn: Transaction) -> list[int]:
            rows = self._runs.scan(txn, key, after=None, newest_first=False)
            return [int.from_bytes(row, "big") for row in rows]

        return self._environment.read(work)


def _fill(txn: Transaction, databases: Databases) -> None:
    RunWriter(_TABLE, databases, filtered=True).begin(txn)
