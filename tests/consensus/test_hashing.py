"""The C library's hashes equal those of `hashlib`, in each variant that this CPU supports."""

import shutil
from array import array
from ctypes import create_string_buffer
from hashlib import sha256
from itertools import accumulate
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.consensus import compiled
from bitnexus.consensus.compiled import LIBRARY
from bitnexus.consensus.hashing import leaf_hashes, leaf_hashes_in_python, root_in_python, root_of

WAYS = range(4)
# Sizes around SHA-256's block boundaries, allowing for the prefix byte of each message.
SIZES = [0, 1, 54, 55, 56, 62, 63, 64, 65, 118, 119, 120, 126, 127, 128, 1_000]

leaves = st.lists(
    st.tuples(st.sampled_from(SIZES) | st.integers(0, 300), st.binary(min_size=1, max_size=3)).map(
        lambda one: (one[1] * one[0])[: one[0]]
    ),
    min_size=1,
    max_size=70,
)


@pytest.fixture(params=WAYS)
def way(request):
    if LIBRARY is None:
        assert shutil.which("cc") is None, "the package's build leaves nothing out where it can"
        pytest.skip("no C compiler, so Python hashes")
    choose = LIBRARY.ledger_choose_way
    if not choose(request.param):
        pytest.skip("this processor does not have the instructions")
    yield
    for number in WAYS:
        choose(number)


@pytest.mark.usefixtures("way")
def test_leaves_and_roots_are_those_of_hashlib():
    @given(leaves)
    def check(some):
        expected = leaf_hashes_in_python(some)
        assert expected == leaf_hashes(some)
        assert root_in_python(expected) == root_of(some)

    check()


@pytest.mark.usefixtures("way")
def test_slices_are_hashed_as_they_are():
    slices = [b"%03d" % at * 70 for at in range(40)]
    slices = [one[: SIZES[at % 12]] for at, one in enumerate(slices)]
    ends = list(accumulate(map(len, slices)))
    borders = array("I", [at for end in zip([0, *ends], ends, strict=False) for at in end])
    found = create_string_buffer(32 * len(slices))
    assert LIBRARY.ledger_hash_slices(b"".join(slices), borders.tobytes(), len(slices), found)
    assert b"".join(sha256(one).digest() for one in slices) == found.raw


@pytest.mark.usefixtures("way")
def test_long_messages_among_short_ones():
    some = [bytes([at]) * (at * 997 % 70_000) for at in range(100)]
    assert [sha256(b"\0" + one).digest() for one in some] == leaf_hashes(some)


@pytest.mark.parametrize("missing", ["ledger_interface_version", "ledger_describe_transfers"])
def test_a_stale_library_is_not_used(monkeypatch, missing):
    library = Mock()
    monkeypatch.setattr(compiled, "find_spec", Mock())
    monkeypatch.setattr(compiled.ctypes, "CDLL", lambda _path: library)
    library.ledger_interface_version.return_value = compiled.INTERFACE_VERSION + 1
    assert compiled._load() is None
    library.ledger_interface_version.return_value = compiled.INTERFACE_VERSION
    assert compiled._load() is library
    delattr(library, missing)
    assert compiled._load() is None


def test_few_leaves_are_hashed_without_the_compiled_part():
    for count in range(1, 10):
        some = [b"%d" % at for at in range(count)]
        assert root_in_python(leaf_hashes_in_python(some)) == root_of(some)
