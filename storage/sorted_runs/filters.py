"""Blocked Bloom filters for sorted runs, with a false-positive rate of about 0.5 %.

A key sets up to 6 bits of one 64-bit cell, chosen by two masks. There is one cell per four records.
Cells are stored in native byte order, in parts of 512 KiB. Small key sets are tested in Python.
Large sets use numpy, whose fixed overhead equals about 60 single tests. A single filter for all
runs would need one test instead of about ten, but every commit would dirty random pages.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from hashlib import sha256
from importlib import import_module
from itertools import islice
from struct import Struct
from threading import Event, Thread
from typing import Final

lazy import numpy as np
lazy from numpy.typing import NDArray

from bitnexus.storage.sorted_runs.columns import Columns, columns_of_keys

type Cells = NDArray[np.uint64]
type Sieve = Callable[[int, bytearray], list[bytes]]
"""Returns the keys that may be in a filter, given its cell count and a non-empty prefix."""
type Summary = tuple[bytes, bytes, Sequence[int]]
"""A run's least and greatest key, and either all cells of its filter or `NO_FILTER`."""

CELL_BYTES: Final = 8
MANY_KEYS: Final = 64
NO_FILTER: Final = (-1,)
"""A filter that matches every key, because all of its bits are set."""
PART_CELLS: Final = 1 << 16
"""The number of cells per stored part. A part is written, read and verified as a whole."""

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


def fitting_cells(cells: int, max_bytes: int) -> int:
    """Return how many of a filter's cells fit in `max_bytes`, without splitting a part."""
    limit = max(0, max_bytes) // CELL_BYTES
    return cells if cells <= limit else limit - limit % PART_CELLS


def locate_bits(records: Columns, cells: int) -> Iterator[tuple[int, int, int]]:
    """Yield the part, the byte offset and the mask of each key, in a filter of `cells` cells."""
    chosen, masks = _choose(records)
    for number, mask in zip(chosen.tolist(), masks.tolist(), strict=True):
        part, cell = divmod(number % cells, PART_CELLS)
        yield part, CELL_BYTES * cell, mask


class FilterBuilder:
    """Builds a filter in windows of at most `max_bytes`. Each window needs a pass over all keys."""

    def __init__(self, records: int, max_bytes: int) -> None:
        self._size = count_cells(records)
        self._window_cells = fitting_cells(self._size, max_bytes) or PART_CELLS
        self._first = 0
        self._window = np.zeros(min(self._window_cells, self._size), np.uint64)

    @property
    def is_complete(self) -> bool:
        """True if all parts have been taken."""
        return self._first == self._size

    def mark(self, records: Columns) -> None:
        """Add the keys of `records` to the current window."""
        chosen, masks = _choose(records)
        cells = chosen % np.uint64(self._size) - np.uint64(self._first)  # earlier cells wrap around
        is_inside = cells < len(self._window)
        np.bitwise_or.at(self._window, cells[is_inside], masks[is_inside])

    def take_parts(self) -> Iterator[bytes]:
        """Yield the stored parts of the current window, and then begin the next window."""
        for start in range(0, len(self._window), PART_CELLS):
            yield self._window[start : start + PART_CELLS].tobytes()
        self._first += len(self._window)
        self._window = self._window[: self._size - self._first]
        self._window.fill(0)


@cache
def _numpy_import() -> Event:
    """Start importing numpy in a thread, so that the import does not block the event loop.

    The event is set if the import succeeds. It can fail if an upgrade has replaced the files.
    """

    def load() -> None:
        with suppress(ImportError):
            import_module("numpy")
            imported.set()

    imported = Event()
    Thread(target=load, name="numpy", daemon=True).start()
    return imported


def make_sieve(keys: Sequence[bytes]) -> Sieve:
    """Return a function that selects the `keys` that a given filter may contain."""
    if len(keys) >= MANY_KEYS and _numpy_import().is_set():
        return _sieve_many(keys)
    return _sieve_few(keys)


def are_absent(keys: Sequence[bytes], runs: Sequence[Summary]) -> bool:
    """Return True if the summaries prove that no run has any of a few keys."""
    for key, chosen, mask in _choose_few(keys):
        for least, greatest, cells in runs:
            if cells[chosen % len(cells)] & mask == mask and least <= key <= greatest:
                return False
    return True


def _choose_few(keys: Sequence[bytes]) -> list[tuple[bytes, int, int]]:
    """Return each key with the number that selects its cell, and with its mask."""
    wanted = []
    for key in keys:
        high, low = _KEY_HALVES.unpack(key)
        mixed = high >> 32 ^ high ^ low  # as in `_choose`
        mask = _MASKS[mixed & _MASK_COUNT - 1] | _MASKS[mixed >> _MASK_BITS & _MASK_COUNT - 1]
        wanted.append((key, mixed >> 2 * _MASK_BITS, mask))
    return wanted


def _sieve_few(keys: Sequence[bytes]) -> Sieve:
    wanted = _choose_few(keys)

    def sieve(size: int, prefix: bytearray) -> list[bytes]:
        cells = memoryview(prefix).cast("Q")
        known = len(cells)
        return [
            key
            for key, chosen, mask in wanted
            if (at := chosen % size) >= known or cells[at] & mask == mask
        ]

    return sieve


def _sieve_many(keys: Sequence[bytes]) -> Sieve:
    chosen, masks = _choose(columns_of_keys(keys))

    def sieve(size: int, prefix: bytearray) -> list[bytes]:
        cells, wanted = np.frombuffer(prefix, np.uint64), (chosen % np.uint64(size)).view(np.int64)
        is_left = cells.take(wanted, mode="clip") & masks == masks
        if len(cells) < size:
            is_left |= wanted >= len(cells)
        return [keys[at] for at in is_left.nonzero()[0].tolist()]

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
