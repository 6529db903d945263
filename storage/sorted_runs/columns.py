"""Sorted-run records as numpy columns, for sorting and merging in bulk.

A Python loop costs over 1 µs per record in each merge, and numpy about a hundredth of that. The
three columns are the two key halves and the place, in native byte order. A stored record is 24
bytes, big-endian (see `storage.sorted_runs.runs`).
"""

from collections.abc import Iterable, Sequence
from typing import Final

lazy import numpy as np
lazy from numpy.typing import NDArray

type Columns = NDArray[np.uint64]
"""An array of shape (3, number of records)."""

_STORED: Final = ">u8"
_COLUMNS: Final = 3


def no_records() -> Columns:
    """Return an empty set of records."""
    return np.empty((_COLUMNS, 0), np.uint64)


def columns_of(records: bytes) -> Columns:
    """Convert concatenated stored records to columns."""
    rows = np.frombuffer(records, _STORED).reshape(-1, _COLUMNS)
    return np.ascontiguousarray(rows.T, np.uint64)


def columns_of_keys(keys: Sequence[bytes]) -> Columns:
    """Convert keys to two columns, one for each half of the key. No location column is added."""
    return np.frombuffer(b"".join(keys), _STORED).reshape(-1, 2).T.astype(np.uint64)


def columns_at(keys: Sequence[bytes], places: Iterable[Sequence[int]]) -> Columns:
    """Build records by pairing `keys` with the locations in the concatenated `places`."""
    numbers = [
        np.arange(some.start, some.stop, dtype=np.uint64)
        if isinstance(some, range)
        else np.array(some, np.uint64)
        for some in places
    ]
    return np.vstack((columns_of_keys(keys), np.concatenate(numbers)))


def bytes_of(records: Columns) -> bytes:
    """Convert columns to concatenated stored records."""
    return records.T.astype(_STORED, order="C").tobytes()


def joined(parts: Sequence[Columns]) -> Columns:
    """Concatenate several sets of records."""
    return np.concatenate(parts, axis=1)


def in_order(records: Columns) -> Columns:
    """Sort records by key. The sort is stable."""
    high, low, _ = records
    ordered = records
    if (high[1:] < high[:-1]).any():
        # The stable sort only needs to merge runs that are already sorted.
        ordered = records.take(np.argsort(high, kind="stable"), axis=1)
    high_after, low_after, _ = ordered
    is_tie = high_after[1:] == high_after[:-1]
    if (is_tie & (low_after[1:] < low_after[:-1])).any():
        # Time-based ids from the same millisecond share their first half.
        ordered = records.take(np.lexsort((low, high)), axis=1)
    return ordered


def count_through(records: Columns, border: Columns) -> int:
    """Count the sorted `records` that are less than or equal to the record `border`."""
    start, end = 0, len(records[0])
    for row, last in zip(records, border[:, 0], strict=True):
        ties = row[start:end]  # equal to the border in earlier fields, so sorted by this field
        end = start + int(ties.searchsorted(last, "right"))
        start += int(ties.searchsorted(last, "left"))
    return end


def find_duplicate(records: Columns) -> int | None:
    """Return the position of the first record whose successor has the same key, or None."""
    high, low, _ = records
    doubled = np.flatnonzero((high[1:] == high[:-1]) & (low[1:] == low[:-1]))
    return int(doubled[0]) if len(doubled) else None
