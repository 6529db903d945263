"""Transaction bytes from other sources are accepted only if canonical and within the limits.

The oracle is a strict reader of canonical msgpack that shares no code with the ledger. Both must
agree on random, mutated and forged bytes.
"""

import math
import struct

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.consensus.block import (
    MAX_KIND_BYTES,
    MAX_PAYLOAD_DEPTH,
    MAX_TRANSACTION_BYTES,
    MAX_USER_ID_BYTES,
    InvalidTransactionError,
    check_transaction,
    decode_transaction,
    encode_transaction,
    transaction_id,
)
from tests.consensus.payloads import (
    IDENTIFIER,
    MAXIMUM,
    MINIMUM,
    PROPERTY,
    around,
    encode,
    payloads,
    refusal_of,
    texts,
)

# --- the oracle ---------------------------------------------------------------------------------


class NotCanonicalError(Exception):
    """The oracle found that the bytes are not a transaction."""


def require(condition):
    """Raise NotCanonicalError unless the condition holds."""
    if not condition:
        raise NotCanonicalError


class Oracle:
    """A strict reader of canonical msgpack, one byte at a time."""

    def __init__(self, raw):
        self.raw = raw
        self.at = 0

    def take(self, size):
        """Take the next bytes."""
        taken = self.raw[self.at : self.at + size]
        require(len(taken) == size)
        self.at += size
        return taken

    def number(self, form, low, high):
        """Take a big-endian number that no shorter form could hold."""
        value = int(struct.unpack(form, self.take(struct.calcsize(form)))[0])
        require(low <= value <= high)
        return value

    def text(self, mark):
        """Take the text that follows this type marker."""
        if 0xA0 <= mark <= 0xBF:
            size = mark - 0xA0
        elif mark == 0xD9:
            size = self.number(">B", 32, 0xFF)
        elif mark == 0xDA:
            size = self.number(">H", 0x100, 0xFFFF)
        else:
            require(mark == 0xDB)
            size = self.number(">I", 0x10000, 0xFFFFFFFF)
        try:
            text = self.take(size).decode()
        except UnicodeDecodeError:
            raise NotCanonicalError from None
        require("\x00" not in text)
        return text

    def value(self, depth):
        """Take any value that a payload may hold."""
        mark = self.take(1)[0]
        signed = {
            0xD0: (">b", -0x80, -33),
            0xD1: (">h", -0x8000, -0x81),
            0xD2: (">i", -0x80000000, -0x8001),
            0xD3: (">q", MINIMUM, -0x80000001),
        }
        unsigned = {
            0xCC: (">B", 0x80, 0xFF),
            0xCD: (">H", 0x100, 0xFFFF),
            0xCE: (">I", 0x10000, 0xFFFFFFFF),
            0xCF: (">Q", 0x100000000, MAXIMUM),
        }
        if mark in signed | unsigned:
            self.number(*(signed | unsigned)[mark])
        elif mark == 0xCB:
            require(math.isfinite(struct.unpack(">d", self.take(8))[0]))
        elif 0x90 <= mark <= 0x9F or mark in {0xDC, 0xDD}:
            self.items(mark, 0x90, 0xDC, depth + 1, is_map=False)
        elif 0x80 <= mark <= 0x8F or mark in {0xDE, 0xDF}:
            self.items(mark, 0x80, 0xDE, depth + 1, is_map=True)
        elif not (mark <= 0x7F or mark >= 0xE0 or mark in {0xC0, 0xC2, 0xC3}):
            self.text(mark)

    def items(self, mark, fixed, wide, depth, *, is_map):
        """Take the items of a container; a map's keys must ascend."""
        require(depth <= MAX_PAYLOAD_DEPTH)
        count = mark - fixed
        if mark >= wide:
            forms = {wide: (">H", 16, 0xFFFF), wide + 1: (">I", 0x10000, 0xFFFFFFFF)}
            count = self.number(*forms[mark])
        last = None
        for _ in range(count):
            if is_map:
                key = self.text(self.take(1)[0]).encode()
                require(last is None or last < key)
                last = key
            self.value(depth)


def is_transaction(raw):
    """Return whether bytes are a transaction, without using the ledger's code."""
    oracle = Oracle(raw)
    try:
        require(len(raw) <= MAX_TRANSACTION_BYTES)
        require(oracle.take(3) == b"\x94\xc4\x10")
        oracle.take(16)
        for limit in (MAX_USER_ID_BYTES, MAX_KIND_BYTES):
            require(1 <= len(oracle.text(oracle.take(1)[0]).encode()) <= limit)
        oracle.value(0)
    except NotCanonicalError:
        return False
    return oracle.at == len(raw)


def agrees_with_oracle(raw):
    """Return whether the ledger and the oracle agree, and accepted bytes round-trip."""
    decoded = None
    try:
        decoded = decode_transaction(raw)
        checked = check_transaction(raw)
    except InvalidTransactionError:
        return not is_transaction(raw)
    again = encode_transaction(
        transaction_id=transaction_id(raw),
        user_id=checked.user_id,
        kind=checked.kind,
        payload=msgspec.msgpack.decode(checked.payload),
    )
    return is_transaction(raw) and again == raw and decoded == checked


# --- bytes ---

GOOD = encode({"a": 1, "b": [300, "text", -1, 0.5]})


@pytest.mark.parametrize(
    ("payload", "field"),
    [
        (b"\xcc\x01", "payload"),  # 1 in two bytes
        (b"\xd0\x01", "payload"),  # 1 as a signed number
        (b"\xd3" + b"\xff" * 8, "payload"),  # -1 in nine bytes
        (b"\xca\x3f\x80\x00\x00", "payload"),  # 1.0 in 32 bits
        (b"\xd9\x01a", "payload"),  # text with a long length
        (b"\xdc\x00\x00", "payload"),  # an empty list with a long length
        (b"\xde\x00\x00", "payload"),  # an empty map with a long length
        (b"\x82\xa1b\xc0\xa1a\xc0", "payload"),  # keys that descend
        (b"\x82\xa1a\xc0\xa1a\xc0", "payload"),  # a duplicate key
        (b"\x82\xa1a\x01\xa1a\x02", "payload"),  # ... with two values
        (b"\x81\xa1a\x82\xa1b\xc0\xa1b\xc0", "payload"),  # ... deeper
        (b"\x81\x01\xc0", "payload"),  # a number as a key
        (b"\x81\xa1a\x81\x01\xc0", "payload.a"),  # ... deeper
        (b"\x81\xc4\x01a\xc0", "payload"),  # bytes as a key
        (b"\x81\x90\xc0", "payload"),  # a list as a key
        (b"\x81\x80\xc0", "payload"),  # a map as a key
        (b"\x81\xa1a\xc4\x01x", "payload.a"),  # bytes
        (b"\x92\x01\xd4\x01x", "payload[1]"),  # an extension
        (b"\x91\xc7\x03\x01xyz", "payload[0]"),  # a longer one
        (b"\x91\xd6\xff\x00\x00\x00\x00", "payload[0]"),  # the timestamp extension
        (b"\x91\xd6\xff\xff\xff\xff\xff", "payload[0]"),  # ... late
        (b"\x91\xc7\x0c\xff" + b"\xff" * 12, "payload"),  # ... beyond any calendar
        (b"\xcb\x7f\xf8" + bytes(6), "payload"),  # not a number
        (b"\xcb\xff\xf8\x00\x00\x00\x00\x00\x01", "payload"),  # NaN with a payload
        (b"\xcb\x7f\xf0" + bytes(6), "payload"),  # infinity
        (b"\xcb\xff\xf0" + bytes(6), "payload"),  # minus infinity
        (b"\xa1\x00", "payload"),  # NUL
        (b"\x81\xa1\x00\xc0", "payload"),  # NUL in a key
        (b"\x81\xa1k\xa5\\u\x0000", "payload.k"),  # NUL next to text that resembles its escape
        (b"\xa2\xc3\x28", "payload"),  # not UTF-8
        (b"\xa3\xed\xa0\x80", "payload"),  # a surrogate
        (b"\xa2\xc0\x80", "payload"),  # NUL in an overlong form
        (b"\xc1", "transaction"),  # never used in msgpack
        (b"", "transaction"),  # nothing
        (b"\xa2a", "transaction"),  # truncated
        (b"\xdd\xff\xff\xff\xff", "transaction"),  # four billion missing items
        (b"\xc0\xc0", "transaction"),  # trailing bytes
    ],
)
def test_a_payload_from_elsewhere_is_refused(payload, field):
    """Invalid values and non-canonical encodings are rejected with their field."""
    raw = around(payload)

    assert field == refusal_of(raw).field
    assert agrees_with_oracle(raw)


@pytest.mark.parametrize(
    "text", ["\\u0000", "\\\\u0000", "Łódź ĄĆĘ ıİş אבג عربي", "é" * 60, "\x7f"]
)
def test_text_that_only_resembles_a_fault_is_accepted(text):
    """Text whose bytes or JSON resemble an invalid value is accepted, also next to zeros."""
    raw = encode({text: [text, 0, 256, 0.0, -1, 127, {}]})

    assert is_transaction(raw)
    assert agrees_with_oracle(raw)


def test_many_shallow_containers_are_accepted():
    """The limit is on depth, not on number."""
    raw = encode([[[], {}]] * 100)

    assert is_transaction(raw)
    assert agrees_with_oracle(raw)


@pytest.mark.parametrize(
    ("raw", "field"),
    [
        (b"", "transaction"),
        (b"\xc0", "transaction"),
        (b"\x80", "transaction"),
        (GOOD[:-1], "transaction"),
        (GOOD + b"\xc0", "transaction"),
        (b"\x93\xc4\x10" + IDENTIFIER + b"\xa1u\xa1k", "transaction"),
        (b"\x95\xc4\x10" + IDENTIFIER + b"\xa1u\xa1k\xc0\xc0", "transaction"),
        (b"\xdc\x00\x04\xc4\x10" + IDENTIFIER + b"\xa1u\xa1k\xc0", "transaction"),
        (b"\x94\xc5\x00\x10" + IDENTIFIER + b"\xa1u\xa1k\xc0", "transaction"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xd9\x01u\xa1k\xc0", "transaction"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xa1\xff\xa1k\xc0", "transaction"),
        (b"\x94\xc4\x0f" + bytes(15) + b"\xa1u\xa1k\xc0", "id"),
        (b"\x94\xc4\x11" + bytes(17) + b"\xa1u\xa1k\xc0", "id"),
        (b"\x94\xb0" + b"i" * 16 + b"\xa1u\xa1k\xc0", "id"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\x07\xa1k\xc0", "user_id"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xc4\x01u\xa1k\xc0", "user_id"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xa0\xa1k\xc0", "user_id"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xa1\x00\xa1k\xc0", "user_id"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xda\x01\x01" + b"u" * 257 + b"\xa1k\xc0", "user_id"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xa1u\xc0\xc0", "kind"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xa1u\xa0\xc0", "kind"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xa1u\xa1\x00\xc0", "kind"),
        (b"\x94\xc4\x10" + IDENTIFIER + b"\xa1u\xd9\x41" + b"k" * 65 + b"\xc0", "kind"),
        (around(b"\xdb\x00\x01\x00\x00" + b"x" * 65_536), "transaction"),
    ],
)
def test_a_record_from_elsewhere_is_refused(raw, field):
    """A truncated, padded, non-canonical, mistyped or oversized record is rejected."""
    assert field == refusal_of(raw).field
    assert agrees_with_oracle(raw)


@settings(PROPERTY, max_examples=300)
@given(st.binary(max_size=200))
def test_random_bytes_raise_only_the_typed_error(noise):
    """The ledger agrees with the oracle on random bytes, alone and as a payload."""
    assert agrees_with_oracle(noise)
    assert agrees_with_oracle(around(noise))


pieces = st.one_of(
    st.binary(max_size=3),
    st.sampled_from([b"\xcb\x7f\xf0" + bytes(6), b"\xcb\x3f\xf8" + bytes(6), b"\xa1\x00"]),
    texts.map(msgspec.msgpack.encode),
    st.integers(MINIMUM, MAXIMUM).map(msgspec.msgpack.encode),
    st.integers(0, 127).map(lambda number: b"\xcc" + bytes([number])),
)


def join(items, mark, per_item):
    """Encode a container with a one-byte type marker."""
    return bytes([mark + len(items) // per_item]) + b"".join(items)


structures = st.recursive(
    pieces,
    lambda inner: st.one_of(
        st.lists(inner, max_size=8).map(lambda items: join(items, 0x90, 1)),
        st.lists(
            st.tuples(st.sampled_from([b"\xa1a", b"\xa1b", b"\xa2aa", b"\x01"]), inner), max_size=4
        ).map(lambda pairs: join([b"".join(pair) for pair in pairs], 0x80, 1)),
        inner.map(lambda item: b"\x91" * 31 + item),
    ),
    max_leaves=12,
)


@settings(PROPERTY, max_examples=300)
@given(structures)
def test_forged_payloads_agree_with_the_oracle(payload):
    assert agrees_with_oracle(around(payload))


@settings(PROPERTY, max_examples=200)
@given(payload=payloads, at=st.floats(0, 1, exclude_max=True), noise=st.binary(max_size=2))
def test_mutated_transactions_agree_with_the_oracle(payload, at, noise):
    raw = encode(payload)
    place = int(at * len(raw))

    assert is_transaction(raw)
    assert agrees_with_oracle(raw[:place] + noise + raw[place + len(noise) :])
    assert agrees_with_oracle(raw[:place] + noise + raw[place:])
    assert agrees_with_oracle(raw[:place] + noise)
