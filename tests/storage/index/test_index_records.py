"""The C library and Python extract the same index records from transactions."""

import ctypes
import mmap
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.consensus.block import encode_transaction
from bitnexus.consensus.compiled import LIBRARY, find_starts, read_heads
from bitnexus.consensus.payload import ENCODER
from bitnexus.storage.index import records
from bitnexus.storage.index.records import FEW, read_columns, read_in_python, records_of
from bitnexus.storage.index.row_offsets import starts_in_python
from tests.storage.builders import Author, make_transaction

# Strings around each length at which msgpack changes its size prefix.
SOUND = make_transaction(Random(1))
texts = st.text(
    st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=20
) | st.sampled_from(["u" * size for size in (31, 32, 55, 56, 63, 64)])
users = texts | st.sampled_from(["ü" * 127, "u" * 255, "u" * 256])
transactions = st.builds(
    encode_transaction,
    transaction_id=st.binary(min_size=16, max_size=16),
    user_id=users,
    kind=texts.filter(lambda text: len(text.encode()) <= 64),
    payload=st.sampled_from([{"amount": 1}, "m" * 300]),
)


compiled_only = pytest.mark.skipif(LIBRARY is None, reason="no C compiler, so Python reads")


def comparable(heads):
    """Return the columns as lists, which can be compared."""
    return (
        heads.ids,
        heads.id_keys.tolist(),
        heads.user_keys.tolist(),
        heads.tags.tolist(),
        heads.names,
    )


@compiled_only
@given(st.lists(st.lists(transactions, max_size=20), min_size=1, max_size=4).filter(any))
def test_c_and_python_read_the_same_records(blocks):
    some = [raw for block in blocks for raw in block]
    compiled = read_columns(read_heads(LIBRARY, list(map(ENCODER.encode, blocks)), len(some)))
    assert comparable(read_in_python(some)) == comparable(compiled)


@compiled_only
@given(st.lists(st.sampled_from([0, 1, 90, 255, 256, 65_535, 65_536]), max_size=20))
def test_c_and_python_find_the_same_offsets(sizes):
    some = list(map(bytes, sizes))
    assert starts_in_python(some) == list(find_starts(LIBRARY, ENCODER.encode(some), len(some)))


@compiled_only
@pytest.mark.parametrize("raw", [b"", b"\x94", SOUND[:22], bytes(60)])
def test_c_library_rejects_invalid_transactions(raw):
    assert read_heads(LIBRARY, [ENCODER.encode([SOUND, raw])], 2) is None


@compiled_only
@pytest.mark.parametrize("count", [2, 17])
def test_c_library_rejects_a_body_of_another_length_or_count(count):
    """Otherwise it would write beyond its buffers."""
    body = ENCODER.encode([SOUND] * count)
    wrong = [(body[:end], count) for end in range(len(body))]
    wrong += [(body + b"\0", count), (body, count - 1), (body, count + 1)]
    wrong += [(ENCODER.encode([SOUND] * (count - 1)) + ENCODER.encode(SOUND), count)]
    for raw, told in wrong:
        assert find_starts(LIBRARY, raw, told) is None
        assert read_heads(LIBRARY, [raw], told) is None


@compiled_only
def test_c_library_never_reads_beyond_a_body():
    """The next page is protected, so an over-read would kill this process."""
    size, body = mmap.PAGESIZE, ENCODER.encode([SOUND] * 3)
    pages = mmap.mmap(-1, 2 * size)
    assert 0 == ctypes.CDLL(None).mprotect(
        ctypes.byref(ctypes.c_char.from_buffer(pages, size)), size, 0
    )
    for end in range(1, len(body)):
        pages[size - end : size] = body[:end]
        cut = (ctypes.c_char * end).from_buffer(pages, size - end)
        assert find_starts(LIBRARY, cut, 3) is None
        columns = [ctypes.create_string_buffer(100) for _ in range(3)]
        assert not LIBRARY.ledger_read_heads(cut, end, 3, *columns)


def test_places_follow_the_blocks(monkeypatch):
    author = Author()
    blocks = [author.genesis, *(author.seal([SOUND] * FEW) for _ in range(2))]
    found = records_of(blocks)
    expected = [0, *(1 << 16 | at for at in range(FEW)), *(2 << 16 | at for at in range(FEW))]
    assert expected == found.id_records[2].tolist()
    assert expected == (found.user_records[2] >> 8).tolist()
    monkeypatch.setattr(records, "LIBRARY", None)
    without = records_of(blocks)
    assert found.user_records.tolist() == without.user_records.tolist()
    assert found.id_records.tolist() == without.id_records.tolist()
