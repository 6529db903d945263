"""Checking transactions in batches is never less strict than one by one."""

import uuid

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.consensus.block import (
    MAX_KIND_BYTES,
    MAX_TRANSACTION_BYTES,
    MAX_USER_ID_BYTES,
    RESERVED_KINDS,
    InvalidTransactionError,
    check_transaction,
    encode_transaction,
)
from bitnexus.consensus.fast_codec import are_plain

_SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\x00"), max_size=8)
)
_PAYLOADS = st.recursive(
    _SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("abü", max_size=3), inner),
    max_leaves=8,
)
_ODD = st.recursive(
    st.none() | st.floats() | st.binary(max_size=3) | st.text("a\x00\\u", max_size=8),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.integers(0, 3), inner),
    max_leaves=4,
)


def transaction(payload=1, **fields):
    names = {"user_id": "alice", "kind": "deposit", **fields}
    return encode_transaction(transaction_id=uuid.uuid4().bytes, payload=payload, **names)


def is_valid(raw):
    """Whether the check of a single transaction accepts `raw`."""
    try:
        return check_transaction(raw).kind not in RESERVED_KINDS
    except InvalidTransactionError:
        return False


def test_plain_transactions_are_plain():
    """The fast path takes 4 levels of containers, user ids of 64 bytes and kinds of 16."""
    payloads = [1, -1.5, None, "ü", [], {"b": [{"a": [True]}], "a": 2**64 - 1}]
    raws = [transaction(payload) for payload in payloads]
    assert are_plain([*raws, transaction(user_id="u" * 64, kind="k" * 16)])
    assert are_plain([])


@given(st.binary(min_size=24, max_size=60) | _ODD.map(lambda odd: [b"i" * 16, "u", "k", odd]))
def test_invalid_transaction_is_never_plain(odd):
    raw = odd if isinstance(odd, bytes) else msgspec.msgpack.encode(odd)
    if not is_valid(raw):
        assert not are_plain([transaction(), raw, transaction()])


# Every msgpack type marker, and the boundary values of each range.
_BOUNDARY_BYTES = st.sampled_from(
    [*range(0x7E, 0xA3), *range(0xBE, 0x100), 0, 1, 0x0F, 0x10, 0x1F, 0x20]
)


@given(
    _PAYLOADS.map(transaction),
    st.lists(st.tuples(st.integers(0, 80), st.none() | _BOUNDARY_BYTES), max_size=3),
)
def test_a_changed_transaction_is_plain_only_if_it_is_valid(raw, changes):
    """The inputs are canonical transactions with a few bytes replaced or removed."""
    for place, byte in changes:
        at = place % len(raw)
        raw = raw[:at] + (b"" if byte is None else bytes([byte])) + raw[at + 1 :]
    assert is_valid(raw) or not are_plain([raw])


@pytest.mark.parametrize(
    "raw",
    [
        *(msgspec.msgpack.encode([b"i" * 16, "u", kind, 1]) for kind in sorted(RESERVED_KINDS)),
        msgspec.msgpack.encode([b"i" * 16, "u" * (MAX_USER_ID_BYTES + 1), "k", 1]),
        msgspec.msgpack.encode([b"i" * 16, "u", "k" * (MAX_KIND_BYTES + 1), 1]),
        msgspec.msgpack.encode([b"i" * 16, "", "k", 1]),
        msgspec.msgpack.encode([b"i" * 15, "u", "k", 1]),
        msgspec.msgpack.encode([b"i" * 16, "u\x00", "k", 1]),
        msgspec.msgpack.encode([b"i" * 16, "u", "k", {"b": 1, "a": 2}]),
        msgspec.msgpack.encode([b"i" * 16, "u", "k", float("inf")]),
        b"\x94\xc4\x10" + b"i" * 16 + b"\xa1u\xa1k" + b"\x91" * 33 + b"\x01",
        msgspec.msgpack.encode([b"i" * 16, "u", "k", "x" * MAX_TRANSACTION_BYTES]),
        b"\x94\xc4\x10" + b"i" * 16 + b"\xa1u\xa1k\x82\xa1a\x01\xa1a\x01",
        b"\x94\xc4\x10" + b"i" * 16 + b"\xa1u\xa1k\xd0\x01",
    ],
)
def test_each_fault_is_seen(raw):
    """The cases cover kinds, names, ids, NUL, key order, infinity, depth, size and encoding."""
    assert not is_valid(raw)
    assert not are_plain([raw])


@pytest.mark.parametrize("byte", [0x00, 0x80, 0xFF])
def test_an_invalid_byte_is_seen_at_every_position_of_an_ascii_text(byte):
    raw = msgspec.msgpack.encode([b"i" * 16, "u", "k", "\x01\x7f" * 13])
    assert are_plain([raw])
    for at in range(len(raw) - 26, len(raw)):
        assert not are_plain([raw[:at] + bytes([byte]) + raw[at + 1 :]])


def test_misplaced_boundary_is_rejected():
    """Two transactions that are split at the wrong offset are rejected."""
    joined = transaction() + transaction()
    assert not are_plain([joined[:20], joined[20:]])
    assert not are_plain([joined, b""])
