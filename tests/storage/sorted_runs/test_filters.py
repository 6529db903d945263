"""Filters are stored on disk, so every later version must find the keys that they contain."""

from hashlib import sha256
from unittest.mock import Mock

import numpy as np

from bitnexus.storage.sorted_runs import filters
from bitnexus.storage.sorted_runs.columns import columns_at
from bitnexus.storage.sorted_runs.filters import (
    MANY_KEYS,
    PART_CELLS,
    FilterBuilder,
    make_sieve,
)

KEYS = [sha256(b"%d" % number).digest()[:16] for number in range(MANY_KEYS)]


def parts_of(keys, records):
    builder = FilterBuilder(records, 1 << 30)
    builder.mark(columns_at(keys, [range(len(keys))]))
    return list(builder.take_parts())


def test_filter_bits_are_stable():
    """The bits must not depend on Python's version. Changing them needs a new index format."""
    cells = np.frombuffer(*parts_of(KEYS, len(KEYS)), np.uint64)
    digest = sha256(cells.astype("<u8").tobytes()).hexdigest()
    assert digest[:16] == "8de1cc0a2653eaa5"


def test_single_and_bulk_lookups_agree():
    """Lookups key by key and in bulk agree, in a filter of three parts."""
    parts = parts_of(KEYS[::2], 2 * 4 * PART_CELLS)
    assert len(parts) == 3
    for count in (1, 2, 3):
        prefix = 2 * PART_CELLS + 1, bytearray().join(parts[:count])
        many = filters._sieve_many(KEYS)(*prefix)
        assert many == [key for key in KEYS if make_sieve([key])(*prefix)]
    assert many == KEYS[::2]


def test_lookups_do_not_wait_for_the_numpy_import(monkeypatch):
    """The import would stall the event loop, so keys are looked up one by one until it ends."""
    ways = Mock()
    monkeypatch.setattr(filters, "_sieve_few", ways.few)
    monkeypatch.setattr(filters, "_sieve_many", ways.many)
    loader = Mock(is_set=Mock(side_effect=[False, True]))
    monkeypatch.setattr(filters, "_numpy_import", lambda: loader)
    make_sieve(KEYS)
    make_sieve(KEYS)
    assert ["few", "many"] == [name for name, *_ in ways.mock_calls]


def test_lookups_continue_if_numpy_cannot_be_imported(monkeypatch):
    """An upgrade can replace the files of a running node."""
    monkeypatch.setattr(filters, "import_module", Mock(side_effect=ImportError))
    monkeypatch.setattr(filters, "Thread", lambda target, **_: Mock(start=target))
    monkeypatch.setattr(filters, "_numpy_import", filters._numpy_import.__wrapped__)
    monkeypatch.setattr(filters, "_sieve_few", few := Mock())
    assert few.return_value is make_sieve(KEYS)
