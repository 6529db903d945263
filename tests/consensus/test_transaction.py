"""Python values are recorded exactly as given, or rejected with the path of the error."""

import datetime as dt
import decimal
import enum
import math
import uuid

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.consensus.block import (
    MAX_KIND_BYTES,
    MAX_PAYLOAD_DEPTH,
    MAX_TRANSACTION_BYTES,
    MAX_USER_ID_BYTES,
    RESERVED_KINDS,
    InvalidTransactionError,
    check_transaction,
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
    same,
    scalars,
    texts,
)


def nest(depth, *, in_maps, core=None):
    """Nest a value within `depth` containers."""
    nested = core
    for _ in range(depth):
        nested = {"k": nested} if in_maps else [nested]
    return nested


# --- values -------------------------------------------------------------------------------------


@PROPERTY
@given(payload=payloads, user_id=texts.filter(bool), kind=st.sampled_from(["a", "k" * 64]))
def test_payload_is_recorded_as_given(payload, user_id, kind):
    """Every JSON payload round-trips, in bytes that every member accepts."""
    raw = encode_transaction(transaction_id=IDENTIFIER, user_id=user_id, kind=kind, payload=payload)

    checked = check_transaction(raw)

    assert (IDENTIFIER, user_id, kind) == (checked.id, checked.user_id, checked.kind)
    assert same(payload, msgspec.msgpack.decode(checked.payload))
    assert IDENTIFIER == transaction_id(raw)


@PROPERTY
@given(st.decimals(allow_nan=False, allow_infinity=False))
def test_a_decimal_is_recorded_as_text_with_all_its_digits(amount):
    """This holds at any depth, and the caller's payload is not modified."""
    payload = {"lines": [{"amount": amount}, 1], "total": amount}

    recorded = msgspec.msgpack.decode(check_transaction(encode(payload)).payload)

    text = recorded["total"]
    assert {"lines": [{"amount": text}, 1], "total": text} == recorded
    assert (amount, amount.is_signed()) == (decimal.Decimal(text), text.startswith("-"))
    assert amount is payload["total"]


@pytest.mark.parametrize(
    ("written", "recorded"),
    [
        ("1E+3", "1000"),
        ("-1E-7", "-0.0000001"),
        ("0E-8", "0.00000000"),
        ("19.90", "19.90"),
        ("1E+999999", "1E+999999"),
    ],
)
def test_a_decimal_has_no_exponent_that_its_reader_would_refuse(written, recorded):
    """`Decimal("1000").normalize()` prints as 1E+3, but is still a valid amount."""
    payload = check_transaction(encode(decimal.Decimal(written))).payload

    assert recorded == msgspec.msgpack.decode(payload)


@PROPERTY
@given(st.dictionaries(texts, scalars, max_size=8), st.randoms(use_true_random=False))
def test_the_order_of_keys_makes_no_difference(payload, random):
    keys = list(payload)
    random.shuffle(keys)

    assert encode(payload) == encode({key: payload[key] for key in keys})


def test_keys_are_in_the_order_of_their_bytes():
    """Capitals before small letters, ASCII before all others, and U+FFFF before U+10000."""
    keys = ["A", "Z", "a", "aa", "b", "é", "\uffff", "\U00010000"]
    payload = encode(dict.fromkeys(reversed(keys)))[len(around(b"")) :]

    assert b"\x88" + b"".join(msgspec.msgpack.encode(key) + b"\xc0" for key in keys) == payload


class Colour(enum.Enum):
    """A value that msgspec would write as text."""

    RED = "red"


class NeverEqual(dict[str, int]):
    """A dict that is not equal to itself."""

    def __eq__(self, other):
        return False

    __hash__ = None  # dicts are unhashable


anything = st.recursive(
    st.one_of(
        scalars,
        st.integers(),
        st.floats(),
        st.text(st.sampled_from("a\x00\ud800\udfffé"), max_size=3),
        st.binary(max_size=3),
        st.sampled_from(
            [
                Colour.RED,
                NeverEqual(a=1),
                decimal.Decimal("1.5"),
                uuid.UUID(int=1),
                dt.date(2025, 1, 31),
                dt.datetime(2025, 1, 31, tzinfo=dt.UTC),
                dt.timedelta(seconds=1),
                msgspec.msgpack.Ext(1, b"x"),
                msgspec.Raw(b"\xc4\x01x"),
                msgspec.Raw(b"\xc1"),
                object(),
                bytearray(b"x"),
                (),
                {1},
            ]
        ),
    ),
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.dictionaries(st.text(max_size=2) | st.integers(0, 2), inner, max_size=4),
        st.tuples(inner),
    ),
    max_leaves=8,
)


def with_texts(value):
    """Return a value as it is read back, with Decimals as text."""
    if isinstance(value, dict):
        return {key: with_texts(item) for key, item in value.items()}
    if isinstance(value, list):
        return [with_texts(item) for item in value]
    return f"{value:f}" if isinstance(value, decimal.Decimal) else value


@settings(PROPERTY, max_examples=500)
@given(anything)
def test_unrecordable_value_is_refused(payload):
    """Any Python value round-trips or raises the typed error."""
    try:
        raw = encode(payload)
    except InvalidTransactionError as error:
        refusal = error
    else:
        assert msgspec.msgpack.decode(check_transaction(raw).payload) == with_texts(payload)
        return

    assert refusal.field.startswith("payload")
    assert str(refusal).encode()


# --- each refusal -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("payload", "field", "detail"),
    [
        (math.nan, "payload", "must be a finite number"),
        ({"amount": math.inf}, "payload.amount", "must be a finite number"),
        ({"amount": [1, -math.inf]}, "payload.amount[1]", "must be a finite number"),
        (2**64, "payload", "must be from -2^63 to 2^64-1"),
        ({"items": [0, 1, 2, -(2**63) - 1]}, "payload.items[3]", "must be from -2^63 to 2^64-1"),
        ({"memo": "a\x00b"}, "payload.memo", "must not contain a NUL character"),
        (
            {"memo": {"a\x00": 1}},
            "payload.memo",
            "has an invalid key: keys must not contain a NUL character",
        ),
        ({"memo": "\ud800"}, "payload.memo", "must not contain an unpaired surrogate"),
        (
            {"\udfff": 1},
            "payload",
            "has an invalid key: keys must not contain an unpaired surrogate",
        ),
        ({"memo": b"bytes"}, "payload.memo", "must not be of type bytes"),
        ([{"at": dt.datetime(2025, 1, 31, tzinfo=dt.UTC)}], "payload[0].at", "type datetime"),
        ({"at": dt.date(2025, 1, 31)}, "payload.at", "must not be of type date"),
        ({"id": uuid.UUID(int=1)}, "payload.id", "must not be of type UUID"),
        ({"sum": decimal.Decimal("NaN")}, "payload.sum", "must be a finite number"),
        ({"sum": decimal.Decimal(1), "ids": (1,)}, "payload.ids", "must not be of type tuple"),
        ({"sum": decimal.Decimal(1), "id": 2**64}, "payload.id", "must be from -2^63 to 2^64-1"),
        ({"ext": msgspec.msgpack.Ext(1, b"")}, "payload.ext", "must not be of type Ext"),
        ({"raw": msgspec.Raw(b"\xc0")}, "payload.raw", "must not be of type Raw"),
        ({"colour": Colour.RED}, "payload.colour", "must not be of type Colour"),
        ({"pair": (1, 2)}, "payload.pair", "must not be of type tuple"),
        ({"tags": {"a"}}, "payload.tags", "must not be of type set"),
        ({"object": object()}, "payload.object", "must not be of type object"),
        ({"map": {1: 2}}, "payload.map", "has a key of type int; keys must be text"),
        ({"map": {None: 2}}, "payload.map", "has a key of type NoneType; keys must be text"),
        ({"a b": {"": b""}}, "payload['a b']['']", "must not be of type bytes"),
        ({"k" * 40: b""}, f"payload.{'k' * 40}", "must not be of type bytes"),
        ({"k" * 41: b""}, f"payload['{'k' * 40}...']", "must not be of type bytes"),
        ({"moody": NeverEqual(a=1)}, "payload", "changes when encoded and decoded"),
        ({"a": "x" * 65_536}, "payload", "the transaction has 65577 bytes; the limit is 65536"),
    ],
)
def test_a_payload_is_refused_with_the_path_of_its_fault(payload, field, detail):
    with pytest.raises(InvalidTransactionError) as caught:
        encode(payload)

    assert field == caught.value.field
    assert detail in caught.value.detail
    assert f"{caught.value.field}: {caught.value.detail}" == str(caught.value)


class Word(str):
    """A subclass of str that msgspec does not encode."""

    __slots__ = ()


def test_a_value_that_cannot_be_encoded_is_refused():
    """The encoder's error is reported even though the walk finds no invalid path."""
    with pytest.raises(InvalidTransactionError, match=r"^payload: Encoding objects of type Word"):
        encode({"word": Word("x")})


@pytest.mark.parametrize(
    ("changes", "field", "detail"),
    [
        ({"transaction_id": bytes(15)}, "id", "must be 16 bytes"),
        ({"transaction_id": bytes(17)}, "id", "must be 16 bytes"),
        ({"transaction_id": "0123456789abcdef"}, "id", "must be 16 bytes"),
        ({"user_id": ""}, "user_id", "must not be empty"),
        ({"user_id": 7}, "user_id", "must be text, not int"),
        ({"user_id": "a\x00"}, "user_id", "must not contain a NUL character"),
        ({"user_id": "\ud800"}, "user_id", "must not contain an unpaired surrogate"),
        ({"user_id": "u" * 257}, "user_id", "has more than 256 bytes"),
        ({"user_id": "é" * 128 + "u"}, "user_id", "has more than 256 bytes"),
        ({"kind": ""}, "kind", "must not be empty"),
        ({"kind": None}, "kind", "must be text, not NoneType"),
        ({"kind": "\x00"}, "kind", "must not contain a NUL character"),
        ({"kind": "\udfff"}, "kind", "must not contain an unpaired surrogate"),
        ({"kind": "k" * 65}, "kind", "has more than 64 bytes"),
    ],
)
def test_a_field_is_refused_by_its_name(changes, field, detail):
    """Each field outside the payload has its own limits, and the error names the field."""
    fields = {
        "transaction_id": IDENTIFIER,
        "user_id": "alice",
        "kind": "deposit",
        "payload": None,
        **changes,
    }
    with pytest.raises(InvalidTransactionError) as caught:
        encode_transaction(**fields)

    assert (field, detail) == (caught.value.field, caught.value.detail)


def test_the_limits_themselves_are_allowed():
    raw = encode_transaction(
        transaction_id=IDENTIFIER,
        user_id="é" * (MAX_USER_ID_BYTES // 2),
        kind="k" * MAX_KIND_BYTES,
        payload=[MINIMUM, MAXIMUM],
    )
    filled = encode("x" * (MAX_TRANSACTION_BYTES - len(around(b"\xda\xff\xff"))))

    assert check_transaction(raw).user_id == "é" * (MAX_USER_ID_BYTES // 2)
    assert len(filled) == MAX_TRANSACTION_BYTES
    assert check_transaction(filled).kind == "deposit"


@pytest.mark.parametrize("kind", sorted(RESERVED_KINDS))
def test_reserved_kinds_can_be_encoded(kind):
    """The cluster records these kinds itself, so the API rejects them instead of the encoder."""
    raw = encode_transaction(transaction_id=IDENTIFIER, user_id="cluster", kind=kind, payload=None)

    assert kind == check_transaction(raw).kind


@pytest.mark.parametrize("core", [None, [], {}, "text"], ids=repr)
@pytest.mark.parametrize("in_maps", [False, True])
def test_nesting_has_a_limit(core, in_maps):
    """32 nested containers are allowed, and a 33rd is rejected even if it is empty."""
    allowed = MAX_PAYLOAD_DEPTH - isinstance(core, list | dict)
    deepest = nest(allowed, in_maps=in_maps, core=core)
    too_deep = nest(allowed + 1, in_maps=in_maps, core=core)

    assert check_transaction(encode(deepest)).kind == "deposit"
    with pytest.raises(InvalidTransactionError, match=r"^payload: is nested deeper than 32"):
        encode(too_deep)
    refusal = refusal_of(around(msgspec.msgpack.encode(too_deep)))
    assert ("payload", "is nested deeper than 32") == (refusal.field, refusal.detail)


@pytest.mark.parametrize("in_maps", [False, True])
def test_wide_containers_count_as_much_as_narrow_ones(in_maps):
    """Containers of more than 15 items have other type markers, but the same depth limit."""
    nested = None
    for _ in range(MAX_PAYLOAD_DEPTH):
        items = [None] * 15 + [nested]
        nested = {f"k{i:02}": item for i, item in enumerate(items)} if in_maps else items
    raw = encode(nested)

    assert check_transaction(raw).kind == "deposit"
    for too_deep in ([nested], {"k": nested}):
        with pytest.raises(InvalidTransactionError, match=r"^payload: is nested deeper than 32"):
            encode(too_deep)


@pytest.mark.parametrize("in_maps", [False, True])
def test_absurd_nesting_is_refused_like_any_other(in_maps):
    """Nesting that exhausts the interpreter's stack is a refusal, not a RecursionError."""
    with pytest.raises(InvalidTransactionError, match=r"^payload: is nested deeper than 32"):
        encode(nest(100_000, in_maps=in_maps))
    layer = b"\x81\xa1k" if in_maps else b"\x91"

    assert "payload" == refusal_of(around(layer * 15_000 + b"\xc0")).field
    assert "payload" == refusal_of(around(layer * 500 + b"\xc0")).field


def test_a_payload_that_holds_itself_is_refused():
    endless = [1]
    endless.append(endless)

    with pytest.raises(InvalidTransactionError, match=r"^payload: is nested deeper than 32"):
        encode({"endless": endless})
