"""Blocked Bloom filters for sorted runs, with a false-positive rate of about 0.5 %.

A key sets up to 6 bits of one 64-bit cell, chosen by two masks. There is one cell per four records.
Cells are stored in native byte order, in parts of 512 KiB. Small key sets are tested in Python.
Large sets use numpy, whose fixed overhead equals about 60 single tests. A single filter for all
runs would need one test instead of about ten, but every commit would dirty random pages.
"""

from __future__ import annotations

from functools import cache
from hashlib import sha256
from importlib import import_module
from itertools import islice
from struct import Struct
from threading import Thread
from typing import TYPE_CHECKING, Final

from bitnexus.storage.sorted_runs import lazy_numpy as np
from bitnexus.storage.sorted_runs.columns import columns_of_keys

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from numpy.typing import NDArray

    from bitnexus.storage.sorted_runs.columns import Columns

    Cells = NDArray[np.uint64]
    Sieve = Callable[[int, Callable[[int], bytes]], list[bytes]]
    """Returns the keys that may be in a filter, given its cell count and a part reader."""

MANY_KEYS: Final = 64
PART_CELLS: Final = 1 << 16
"""The number of cells per stored part. The LMDB binding touches every page of a value that it
returns, so a lookup in an unsplit filter of four million ids took 14 µs."""

_CELL_RECORDS: Final = 4
_MASK_BITS: Final = 10
_MASK_COUNT: Final = 1 << _MASK_BITS
_KEY_HALVES: Final = Struct(">QQ")


def _make_mask(number: int) -> int:
    """Return a mask with 3 bits set.

    The bits come from SHA-256 because filters are stored, and `random` can change between versions.
    """
    bits = dict.fromkeys(byte % 64 for byte in sha256(number.to_bytes(2, "big")).digest())
    return sum(1 << bit for bit in islice(bits, 3))


_MASKS: Final = [_make_mask(number) for number in range(_MASK_COUNT)]


@cache
def _mask_array() -> Cells:
    return np.array(_MASKS, np.uint64)


def count_cells(records: int) -> int:
    """Return the number of cells in the filter for `records` records."""
    return records // _CELL_RECORDS + 1


def new_filter(records: int) -> Cells:
    """Return an empty filter sized for `records` records."""
    return np.zeros(count_cells(records), np.uint64)


def parts_of(cells: Cells) -> list[bytes]:
    """Split a filter into its stored parts."""
    return [
        cells[start : start + PART_CELLS].tobytes() for start in range(0, len(cells), PART_CELLS)
    ]


def mark(cells: Cells, records: Columns) -> None:
    """Add the keys of `records` to a filter."""
    chosen, masks = _choose(records)
    np.bitwise_or.at(cells, chosen % np.uint64(len(cells)), masks)


@cache
def _numpy_loader() -> Thread:
    """Start importing numpy in a thread, so that the import does not block the event loop."""
    thread = Thread(target=import_module, args=("numpy",), name="numpy", daemon=True)
    thread.start()
    return thread


def make_sieve(keys: Sequence[bytes]) -> Sieve:
    """Return a function that selects the `keys` that a given filter may contain."""
    if len(keys) >= MANY_KEYS and not _numpy_loader().is_alive():
        return _sieve_many(keys)
    return _sieve_few(keys)


def _sieve_few(keys: Sequence[bytes]) -> Sieve:
    wanted = []
    for key in keys:
        high, low = _KEY_HALVES.unpack(key)
        mixed = high >> 32 ^ high ^ low  # as in `_choose`
        mask = _MASKS[mixed & _MASK_COUNT - 1] | _MASKS[mixed >> _MASK_BITS & _MASK_COUNT - 1]
        wanted.append((key, mixed >> 2 * _MASK_BITS, mask))

    def sieve(size: int, part_of: Callable[[int], bytes]) -> list[bytes]:
        if size <= PART_CELLS:
            cells = memoryview(part_of(0)).cast("Q")
            return [key for key, chosen, mask in wanted if cells[chosen % size] & mask == mask]
        left = []
        parts: dict[int, memoryview] = {}
        for key, chosen, mask in wanted:
            part, cell = divmod(chosen % size, PART_CELLS)
            if part not in parts:
                parts[part] = memoryview(part_of(part)).cast("Q")
            if parts[part][cell] & mask == mask:
                left.append(key)
        return left

    return sieve


def _sieve_many(keys: Sequence[bytes]) -> Sieve:
    chosen, masks = _choose(columns_of_keys(keys))

    def sieve(size: int, part_of: Callable[[int], bytes]) -> list[bytes]:
        cells = (chosen % np.uint64(size)).view(np.int64)
        found = np.frombuffer(part_of(0), np.uint64).take(cells, mode="clip")
        for part in range(1, -(-size // PART_CELLS)):
            (here,) = (cells // PART_CELLS == part).nonzero()
            found[here] = np.frombuffer(part_of(part), np.uint64)[cells[here] % PART_CELLS]
        return [keys[at] for at in (found & masks == masks).nonzero()[0].tolist()]

    return sieve


def _choose(records: Columns) -> tuple[NDArray[np.uint64], Cells]:
    """Return, for each key, a number that selects its cell and the bits to set in that cell.

    Both key halves are mixed, because time-based ids differ at the start and counters at the end.
    """
    high, low, *_ = records
    mixed = high >> np.uint64(32) ^ high ^ low
    some, others = mixed & np.uint64(_MASK_COUNT - 1), mixed >> np.uint64(_MASK_BITS)
    all_masks = _mask_array()
    masks = all_masks[some] | all_masks[others & np.uint64(_MASK_COUNT - 1)]
    return mixed >> np.uint64(2 * _MASK_BITS), masks
