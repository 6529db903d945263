"""Ids that sort in creation order (RFC 9562 §5.7)."""

import ctypes
import os
import uuid
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.node.protocol.input.uuid7 import (
    Uuid7Source,
    new_transaction_id,
    uuid7,
    uuid_text,
    uuid_texts,
)

RFC_MS = 0x017F22E279B0
RFC_EXAMPLE = uuid.UUID("017f22e2-79b0-7cc3-98c4-dc0c0c07398f")


def entropy_of(pattern):
    """Return enough bytes for the source's pool."""
    return pattern * 400


def test_the_example_of_the_rfc():
    """RFC 9562 §A.6 fixes the positions of the time, version, variant and random bits."""
    # The counter is 11 bits here; the example's twelfth bit is set and must be left clear.
    random = (0x4C3 << 62 | 0x18C4DC0C0C07398F).to_bytes(10, "big")
    source = Uuid7Source(wall_ns=lambda: RFC_MS * 1_000_000, entropy=lambda _: entropy_of(random))
    expected = RFC_EXAMPLE.int & ~(1 << 75)
    assert expected == int.from_bytes(source.next_bytes(), "big")


def test_version_and_variant():
    """Python's `uuid` module reads version 7 and the RFC variant."""
    made = uuid7()
    assert (7, uuid.RFC_4122) == (made.version, made.variant)


def test_ids_of_one_millisecond_ascend():
    """RFC 9562 §6.2: within one millisecond the counter ascends, also past its end."""
    source = Uuid7Source(
        wall_ns=lambda: RFC_MS * 1_000_000, entropy=lambda _: entropy_of(b"\xff" * 10)
    )
    made = [source.next_bytes() for _ in range(10_000)]
    assert all(one < other for one, other in pairwise(made))


@given(st.lists(st.integers(1, 3_000), min_size=1, max_size=8))
def test_ids_generated_in_bulk_ascend(counts):
    """They also sort with single ids, and past the counter's overflow."""
    source = Uuid7Source(wall_ns=lambda: RFC_MS * 1_000_000)
    made = []
    for count in counts:
        made += source.many_bytes(count)
        made.append(source.next_bytes())
    assert sum(counts) + len(counts) == len(made)
    assert all(one < other for one, other in pairwise(made))
    assert {(7, uuid.RFC_4122)} == {
        ((whole := uuid.UUID(bytes=raw)).version, whole.variant) for raw in made
    }
    assert len(made) == len({raw[8:] for raw in made})


@given(st.lists(st.integers(0, 2**40), min_size=2, max_size=50))
def test_ids_ascend_whatever_the_clock_does(clock):
    """A clock that goes back, stops or jumps never produces an id that sorts before an older id."""
    times = iter(clock)
    source = Uuid7Source(wall_ns=lambda: next(times) * 1_000_000)
    made = [source.next_bytes() for _ in clock]
    assert all(one < other for one, other in pairwise(made))


def test_entropy_is_never_used_twice():
    """Each id takes the next ten bytes of the pool, and the pool is filled again."""
    fills = iter([entropy_of(b"\x01" * 10), entropy_of(b"\x02" * 10)])
    source = Uuid7Source(wall_ns=lambda: 1, entropy=lambda _: next(fills))
    made = [source.next_bytes()[8:] for _ in range(401)]
    assert made[399] != made[400]


@given(st.binary(min_size=16, max_size=16))
def test_uuid_text_matches_the_uuid_module(raw):
    assert str(uuid.UUID(bytes=raw)) == uuid_text(raw)


@pytest.mark.parametrize("count", [0, 1, 7, 8, 9, 2_000])
def test_uuid_texts_match_the_uuid_module(count):
    ids = [uuid.uuid5(uuid.NAMESPACE_OID, str(number)) for number in range(count)]
    assert list(map(str, ids)) == uuid_texts([one.bytes for one in ids])


def test_new_transaction_ids_differ():
    assert new_transaction_id() != new_transaction_id()


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # the child takes no lock
@pytest.mark.parametrize("fork", [os.fork, ctypes.PyDLL(None).fork], ids=["hooks", "no hooks"])
def test_a_forked_process_has_entropy_of_its_own(fork):
    """Otherwise it would repeat its parent's ids, and a new transaction would look like a retry."""
    uuid7()
    reader, writer = os.pipe()
    child = fork()
    if not child:
        os.write(writer, uuid7().bytes)
        os._exit(0)
    os.waitpid(child, 0)
    os.close(writer)
    with os.fdopen(reader, "rb") as childs:
        # The timestamps differ, and only the bits after the counter are purely random.
        assert uuid7().bytes[8:] != childs.read()[8:]
