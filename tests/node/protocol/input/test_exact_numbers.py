"""JSON numbers are recorded with exactly the written value, or refused."""

import asyncio
import json
import struct
from decimal import Decimal

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from bitnexus.consensus.block import decode_transaction
from bitnexus.node.api.decoding.transaction_decoder import read_submission
from bitnexus.node.api.messages.problems import ProblemError
from bitnexus.node.protocol.input.exact_numbers import are_exact, is_exact, may_change
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids

FLOATS = st.floats(allow_nan=False, allow_infinity=False)
DIGITS = st.text("0123456789", min_size=1, max_size=25)


@st.composite
def written_numbers(draw):
    """Generate JSON numbers with any number of digits, mostly amounts of money."""
    whole = draw(DIGITS).lstrip("0") or "0"
    fraction = draw(st.one_of(st.just(""), DIGITS.map(".{}".format)))
    exponents = st.integers(-330, 280).map("e{}".format)
    exponent = draw(st.one_of(st.just(""), st.just(""), exponents))
    return draw(st.sampled_from(["", "-"])) + whole + fraction + exponent


def read(payload):
    body = f'{{"user_id":"ada","kind":"deposit","payload":{payload}}}'.encode()
    return asyncio.run(read_submission(body, new_transaction_ids)).transactions[0]


def recorded(raw):
    """Return the payload as the ledger serializes it in a response."""
    return msgspec.json.encode(msgspec.msgpack.decode(decode_transaction(raw).payload)).decode()


@settings(max_examples=500, deadline=None)
@given(written_numbers())
@example("99999999999999.99")
@example("9007199254740993.0")
@example("1e-400")
@example("1.23456789e-320")
@example("12345678901234567e1")
@example("100000000000000000000001e0")
def test_accepted_number_reads_back_unchanged(number):
    try:
        raw = read(number)
    except ProblemError as error:
        (fault,) = error.problem.errors
        assert "$.payload" == fault.path
        is_whole = number.strip("-").isdigit()
        assert "2^64-1" in fault.detail if is_whole else "a quoted string" in fault.detail
        return
    told = Decimal(recorded(raw))
    as_float = Decimal(f"{float(number):.16e}")
    assert Decimal(number) in (told, as_float, Decimal(float(number)))


@settings(max_examples=300, deadline=None)
@given(st.integers(-(10**15) + 1, 10**15 - 1), st.integers(0, 15))
def test_amounts_of_fifteen_digits_round_trip(units, places):
    amount = format(Decimal(units).scaleb(-places), "f")
    assert Decimal(amount) == Decimal(recorded(read(amount)))


@settings(max_examples=300, deadline=None)
@given(FLOATS)
def test_every_float_is_accepted_as_programs_write_it(value):
    for text in (repr(value), f"{value:.17g}", f"{value:.16e}", f"{Decimal(value):f}"):
        if "." in text or "e" in text:
            kept = json.loads(recorded(read(text)))
            assert struct.pack("d", value) == struct.pack("d", kept)


@pytest.mark.parametrize(
    "number", ["0.0", "-0.0", "0e9999999999999999999999", "10.10", "1E22", "1e23"]
)
def test_other_spellings_of_an_exact_value_are_accepted(number):
    assert is_exact(number)


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        ("-0", "0"),
        ("1e2", "100.0"),
        ("0.30000000000000004", "0.30000000000000004"),
        ("12345678901234567890", "12345678901234567890"),
        ("9007199254740993", "9007199254740993"),
        ("1234567890123456.78", None),
        ("0.123456789012345678", None),
        ("12345678901234567890.12", None),
        ("999999999999999.99", None),
        ("5e-324", "5e-324"),
    ],
)
def test_numbers_as_people_write_them(number, expected):
    try:
        told = recorded(read(number))
    except ProblemError:
        told = None
    assert expected == told


@pytest.mark.parametrize(
    "number",
    ["1e-99999999999999999999999", "0.1000000000000000055", "9999999999999999.99", "1e-324"],
)
def test_number_that_a_float_cannot_hold_is_refused(number):
    assert not is_exact(number)


@pytest.mark.parametrize("text", ["%b", "[%b]", "[%b,1]", '{"a":%b}', "[%b ]", "[%b\n]"])
@pytest.mark.parametrize("number", [b"1e-400", b"1.5E-0400"])
def test_a_tiny_number_is_found_before_any_delimiter(text, number):
    assert not are_exact(text.encode() % number)


def test_a_uuid_is_not_taken_for_a_tiny_number():
    assert not may_change(b'{"id":"0189a51e-123e-745a-811e-123456789012"}')


def test_digits_in_strings_are_not_numbers():
    text = '{"iban":"DE89370400440532013000","a":"1.00000000000000000001","b":[1.5]}'
    assert are_exact(text.encode())
    assert json.loads(text) == json.loads(recorded(read(text)))


@pytest.mark.parametrize("fill", [0, 1_000])
def test_the_refusal_names_the_number_and_what_to_do(fill):
    amount = "99999999999999.99"
    good = '{"user_id":"ada","kind":"deposit","payload":[1.5]}'
    bad = good.replace("1.5", "1," * fill + amount)
    body = '{"transactions":[' + ",".join([good] * 300 + [bad]) + "]}"
    with pytest.raises(ProblemError) as caught:
        asyncio.run(read_submission(body.encode(), new_transaction_ids))
    problem = caught.value.problem
    (fault,) = problem.errors
    assert 422 == problem.status
    assert fault.path.startswith("$.transactions[300].payload")
    assert fault.detail == (
        "99999999999999.99 would be recorded as 99999999999999.98: send it as a quoted string"
    )
