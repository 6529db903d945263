"""The records of sorted runs as columns of numbers: thousands of them in one call of C.

A loop of Python over records costs a microsecond and more for each of them in each merge; here it
is some hundredth of one. Columns are the two halves of the keys and the places, in the machine's
byte order. Relies on numpy, and on the layout of a record (`storage.sorted_runs.runs`): 24 bytes,
big-endian.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.storage.sorted_runs import lazy_numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from numpy.typing import NDArray

    Columns = NDArray[np.uint64]
    """Three rows, and a column for each record."""

_STORED: Final = ">u8"
_COLUMNS: Final = 3


def no_records() -> Columns:
    """Return columns without any."""
    return np.empty((_COLUMNS, 0), np.uint64)


def columns_of(records: bytes) -> Columns:
    """Return records that follow each other as columns."""
    rows = np.frombuffer(records, _STORED).reshape(-1, _COLUMNS)
    return np.ascontiguousarray(rows.T, np.uint64)


def columns_of_keys(keys: Sequence[bytes]) -> Columns:
    """Return the two halves of keys, without places."""
    return np.frombuffer(b"".join(keys), _STORED).reshape(-1, 2).T.astype(np.uint64)


def columns_at(keys: Sequence[bytes], places: Iterable[Sequence[int]]) -> Columns:
    """Return records of keys and of the places, which follow each other in parts."""
    numbers = [
        np.arange(some.start, some.stop, dtype=np.uint64)
        if isinstance(some, range)
        else np.array(some, np.uint64)
        for some in places
    ]
    return np.vstack((columns_of_keys(keys), np.concatenate(numbers)))


def bytes_of(records: Columns) -> bytes:
    """Return records as they are stored."""
    return records.T.astype(_STORED, order="C").tobytes()


def joined(parts: Sequence[Columns]) -> Columns:
    """Put records behind each other."""
    return np.concatenate(parts, axis=1)


def in_order(records: Columns) -> Columns:
    """Sort records by their keys; those of one key stay in the order in which they are given."""
    high, low, _ = records
    ordered = records
    if (high[1:] < high[:-1]).any():
        # Runs that are sorted already are only merged by this.
        ordered = records.take(np.argsort(high, kind="stable"), axis=1)
    high_after, low_after, _ = ordered
    is_tie = high_after[1:] == high_after[:-1]
    if (is_tie & (low_after[1:] < low_after[:-1])).any():
        # Ids of one millisecond begin with the same half.
        ordered = records.take(np.lexsort((low, high)), axis=1)
    return ordered


def count_through(records: Columns, border: Columns) -> int:
    """Count the records, which are in order, that are no greater than the one in `border`."""
    start, end = 0, len(records[0])
    for row, last in zip(records, border[:, 0], strict=True):
        ties = row[start:end]  # equal to the border so far, and so in order by this row
        end = start + int(ties.searchsorted(last, "right"))
        start += int(ties.searchsorted(last, "left"))
    return end


def find_doubled(records: Columns) -> int | None:
    """Return where the first of two neighbours with one key stands, None where there are none."""
    high, low, _ = records
    doubled = np.flatnonzero((high[1:] == high[:-1]) & (low[1:] == low[:-1]))
    return int(doubled[0]) if len(doubled) else None
