"""Decoding of submit requests, and the error for each kind of bad input."""

import asyncio
import json
from itertools import islice
from random import Random
from uuid import UUID

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from bitnexus.consensus.block import (
    MAX_TRANSACTION_BYTES,
    check_transaction,
    decode_transaction,
    transaction_ids,
)
from bitnexus.node.api.decoding import transaction_decoder
from bitnexus.node.api.decoding.transaction_decoder import (
    MAX_TEXT_BYTES,
    count_quotes,
    read_submission,
)
from bitnexus.node.api.messages.problems import ProblemError
from bitnexus.node.protocol.batch_limits import MAX_BATCH_TRANSACTIONS, MAX_BODY_BYTES
from bitnexus.node.protocol.input import json_scanner
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids
from tests.consensus.payloads import same
from tests.node.loop_turns import turns_during

ID = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"


def read(body):
    """Read a body to its end."""
    return asyncio.run(read_submission(body, new_transaction_ids))


def refusal(body):
    """The status, path and detail a body is refused with."""
    with pytest.raises(ProblemError) as caught:
        read(body)
    problem = caught.value.problem
    (fault,) = problem.errors
    assert problem.detail == f"{fault.path}: {fault.detail}"
    return problem.status, fault.path, fault.detail


def single(payload=b"1", **members):
    """The body of one transaction; members are raw JSON and may replace the usual ones."""
    all_members = {"user_id": b'"alice"', "kind": b'"deposit"', "payload": payload, **members}
    inner = b",".join(b'"%s":%s' % (name.encode(), raw) for name, raw in all_members.items())
    return b"{" + inner + b"}"


def batch(*transactions):
    """The body of a batch."""
    return b'{"transactions":[' + b",".join(transactions) + b"]}"


# Each row: a payload as JSON text, the status, the path below `payload`, a word of the detail.
BAD_PAYLOADS = [
    (b"NaN", 400, "", "'NaN' is not JSON"),
    (b'{"amounts":[1,Infinity]}', 400, ".amounts[1]", "'Infinity' is not JSON"),
    (b"[-Infinity]", 400, "[0]", "'-Infinity' is not JSON"),
    (b"1e999", 422, "", "64-bit float"),
    (b'{"a":[0,{"two words":-1e999}]}', 422, ".a[1]['two words']", "64-bit float"),
    (b"[1,18446744073709551616]", 422, "[1]", "2^64-1"),
    (b"-9223372036854775809", 422, "", "-2^63"),
    (b"9" * 5000, 422, "", "2^64-1"),
    (b'{"a":1,"a":1}', 422, ".a", "duplicate"),
    (b'{"x":[{"b":{"c":1,"d":2,"c":3}}]}', 422, ".x[0].b.c", "duplicate"),
    (
        b'{"caf\\u00e9":1,"caf\xc3\xa9":2}',
        422,
        ".caf\N{LATIN SMALL LETTER E WITH ACUTE}",
        "duplicate",
    ),
    (b'{"\\"a\\\\":"\\\\\\"","\\"a\\\\":2}', 422, "['\"a\\\\']", "duplicate"),
    (b'{"memo":"\\ud800"}', 400, ".memo", "surrogate"),
    (b'{"memo":"\\udc00\\ud800"}', 400, ".memo", "surrogate"),
    (b'{"\\ud800":1}', 400, "", "surrogate"),
    (b'{"memo":"\xff"}', 400, ".memo", "UTF-8"),
    (b'{"memo":"\xed\xa0\x80"}', 400, ".memo", "UTF-8"),
    (b'{"memo":"a\\u0000b"}', 422, ".memo", "NUL"),
    (b'{"me\\u0000mo":1}', 422, "", "NUL"),
    (b'"a\tb"', 400, "", "invalid character"),
    (b'"\\x"', 400, "", "invalid character"),
    (b'"open', 400, "", "invalid character"),
    (b"[" * 33 + b"1" + b"]" * 33, 422, "", "deep"),
    (b"[" * 100_000 + b"]" * 100_000, 422, "", "deep"),
    (b'{"a":' * 5_000 + b"1" + b"}" * 5_000, 422, "", "deep"),
    (b"[" * 100_000, 422, "", "deep"),
    (b"[1,]", 400, "[1]", "expected a value"),
    (b'{"a":1,}', 400, "", "expected a key"),
    (b'{"a" 1}', 400, ".a", "expected a colon"),
    (b"{a:1}", 400, "", "is not JSON"),
    (b'{"a":{"b":}}', 400, ".a.b", "expected a value"),
    (b"[1 2]", 400, "[0]", "expected a comma or a closing bracket"),
    (b"01", 400, "", "'01' is not JSON"),
    (b"+1", 400, "", "is not JSON"),
    (b"1.", 400, "", "is not JSON"),
    (b"tru", 400, "", "is not JSON"),
    (b"1 // one", 400, "", "is not JSON"),
    (b'"' + b"x" * MAX_TRANSACTION_BYTES + b'"', 413, "", "the limit is 65536"),
]


BAD_MEMBERS = [
    (single(user_id=b"7"), 422, ".user_id", "Expected str, got int"),
    (single(user_id=b"null"), 422, ".user_id", "Expected str, got null"),
    (single(user_id=b'""'), 422, ".user_id", "empty"),
    (single(user_id=b'"a\\u0000"'), 422, ".user_id", "NUL"),
    (single(user_id=b'"' + b"u" * 257 + b'"'), 422, ".user_id", "256"),
    (single(user_id=b'"\\ud800"'), 400, ".user_id", "surrogate"),
    (single(kind=b"[]"), 422, ".kind", "Expected str, got array"),
    (single(kind=b'""'), 422, ".kind", "empty"),
    (single(kind=b'"' + b"k" * 65 + b'"'), 422, ".kind", "64"),
    (single(kind=b'"genesis"'), 422, ".kind", "is reserved"),
    (single(kind=b'"membership"'), 422, ".kind", "is reserved"),
    (single(id=b'"7"'), 422, ".id", "must be a UUID"),
    (single(id=b"7"), 422, ".id", "must be a UUID"),
    (single(memo=b"1"), 422, ".memo", "not a known field"),
    (b'{"user_id":"a","kind":"k","payload":1,"kind":"k"}', 422, ".kind", "duplicate"),
    (b'{"kind":"k","payload":1}', 422, ".user_id", "missing"),
    (b'{"user_id":"a","payload":1}', 422, ".kind", "missing"),
    (b'{"user_id":"a","kind":"k"}', 422, ".payload", "missing"),
    (b"{}", 422, ".user_id", "missing"),
]


BAD_MEMBERS += [
    (single(payload), status, f".payload{path}", word)
    for payload, status, path, word in BAD_PAYLOADS
]


@pytest.mark.parametrize(("transaction", "status", "path", "word"), BAD_MEMBERS)
def test_a_bad_member_is_refused_with_its_place(transaction, status, path, word):
    """The transaction is tested alone and as the second of a batch."""
    for body, root in (
        (transaction, "$"),
        (batch(single(), transaction), "$.transactions[1]"),
    ):
        found_status, found_path, detail = refusal(body)
        assert (status, root + path) == (found_status, found_path)
        assert word in detail


BAD_BODIES = [
    (b"", 400, "$", "ends too early"),
    (b"  ", 400, "$", "ends too early"),
    (b"hello", 400, "$", "'hello' is not JSON"),
    (b'{"user_id":"a"', 400, "$.user_id", "ends too early"),
    (b"\xef\xbb\xbf" + single(), 400, "$", "a byte order mark is not JSON"),
    (single() + b"{}", 400, "$", "extra data"),
    (single() + b"x", 400, "$", "is not JSON"),
    (b'"a" "b"', 422, "$", "Expected object, got str"),
    (b'"a":1', 422, "$", "Expected object, got str"),
    (b"\xff\xfe", 400, "$", "is not JSON"),
    (rb'{"payload":"","user_id":"\u","kind":"k"}', 400, "$.user_id", "escape"),
    (b"[]", 422, "$", "Expected object, got array"),
    (b"null", 422, "$", "Expected object, got null"),
    (b'{"transactions":[]}', 422, "$.transactions", "empty"),
    (b'{"transactions":{}}', 422, "$.transactions", "Expected array, got object"),
    (b'{"transactions":null}', 422, "$.transactions", "Expected array, got null"),
    (b'{"transactions":[7]}', 422, "$.transactions[0]", "Expected object, got int"),
    (b'{"transactions":[[]]}', 422, "$.transactions[0]", "Expected object, got array"),
    (b'{"transactions":[1],"kind":"k"}', 422, "$.kind", "must not be combined"),
    (b'{"transactions":[1],"x":1}', 422, "$.x", "not a known field"),
    (batch(single())[:-1] + b',"transactions":[]}', 422, "$.transactions", "empty"),
    (
        batch(single())[:-1] + b',"transactions":[' + single() + b"]}",
        422,
        "$.transactions",
        "duplicate",
    ),
    (batch(*[b"1"] * (MAX_BATCH_TRANSACTIONS + 1)), 413, "$.transactions", "the limit is 10000"),
    # There are too many items even to count them.
    (batch(*[b"1"] * (MAX_TEXT_BYTES // 2)), 422, "$.transactions[0]", "Expected object"),
    (b" " * MAX_BODY_BYTES + b"1", 413, "$", "bytes"),
    (single(b" " * MAX_TEXT_BYTES + b"1"), 413, "$", "per transaction"),
    (batch(single(b" " * MAX_TEXT_BYTES + b"1")), 413, "$.transactions[0]", "bytes of JSON"),
]


@pytest.mark.parametrize(("body", "status", "path", "word"), BAD_BODIES)
def test_a_bad_body_is_refused_with_its_place(body, status, path, word):
    found_status, found_path, detail = refusal(body)
    assert (status, path) == (found_status, found_path)
    assert word in detail


def test_a_good_transaction_is_read():
    """Members come out as they were sent, whatever their order and white space."""
    body = (
        b'\r\n{ "payload" : {"b":[1.5,null,true],"a":"\\u00e9"} ,"kind":"k",\t"id":"%s",'
        b'"user_id" : "u" }\n' % ID.upper().encode()
    )
    submission = read(body)
    (raw,) = submission.transactions
    transaction = check_transaction(raw)
    assert not submission.is_batch
    assert (ID.replace("-", ""), "u", "k") == (
        transaction.id.hex(),
        transaction.user_id,
        transaction.kind,
    )
    payload = msgspec.msgpack.decode(transaction.payload)
    assert {"a": "\N{LATIN SMALL LETTER E WITH ACUTE}", "b": [1.5, None, True]} == payload


@pytest.mark.parametrize("seed", range(5))
def test_encoding_records_together_changes_no_outcome(monkeypatch, seed):
    random = Random(seed)
    odd_fields = {
        "user_id": ["cluster", "", " ada", "u" * 65, "u" * 257, "\0"],
        "kind": ["genesis", "", "k" * 17, "k" * 65],
        "payload": [2**64, "\0", [[[[[1]]]]], {"b": 1.5, "a": None}, "x" * MAX_TRANSACTION_BYTES],
        "id": [None],
        "key": ["k", "", None],
        "if_last": [None],
        "signatures": [[], None],
    }

    def record():
        fields = {"user_id": "ada", "kind": "k", "payload": 1}
        fields[random.choice(["id", "key"])] = str(UUID(int=random.getrandbits(128)))
        name = random.choice(list(odd_fields))
        return fields | {name: random.choice(odd_fields[name])} if random.random() < 0.5 else fields

    async def outcome(body):
        try:
            found = await read_submission(json.dumps(body).encode(), lambda n: [bytes(16)] * n)
        except ProblemError as error:
            return error.problem
        return found.transactions, found.keyed_ids, len(found.deferred_errors)

    async def outcomes():
        return [await outcome(body) for body in bodies]

    bodies = [random.choice([record(), {"transactions": [record(), record()]}]) for _ in range(200)]
    together = asyncio.run(outcomes())
    monkeypatch.setattr(transaction_decoder, "_encode_together", lambda *_: None)
    assert asyncio.run(outcomes()) == together


def test_an_id_is_made_where_none_is_sent():
    made = iter([b"a" * 16, b"b" * 16])
    body = batch(single(), single(id=f'"{ID}"'.encode()), single())
    submission = asyncio.run(read_submission(body, lambda count: list(islice(made, count))))
    ids = [decode_transaction(raw).id for raw in submission.transactions]
    assert [b"a" * 16, bytes.fromhex(ID.replace("-", "")), b"b" * 16] == ids


def test_limits_are_inclusive():
    """A batch and a transaction of exactly the maximum size are accepted."""
    assert MAX_BATCH_TRANSACTIONS == len(
        read(batch(*[single()] * MAX_BATCH_TRANSACTIONS)).transactions
    )
    head_bytes = len(read(single(b'"' + b"x" * 60_000 + b'"')).transactions[0]) - 60_000
    text = b"x" * (MAX_TRANSACTION_BYTES - head_bytes)
    assert MAX_TRANSACTION_BYTES == len(read(single(b'"' + text + b'"')).transactions[0])
    status, _, _ = refusal(single(b'"x' + text + b'"'))
    assert 413 == status


def test_integers_of_64_bits_are_read_exactly():
    """The ends of the range are kept as integers, never as floats."""
    submission = read(single(b"[18446744073709551615,-9223372036854775808,-0]"))
    payload = msgspec.msgpack.decode(decode_transaction(submission.transactions[0]).payload)
    assert [2**64 - 1, -(2**63), 0] == payload
    assert all(type(number) is int for number in payload)


def test_the_same_transaction_twice_in_a_batch_is_recorded_once():
    """Equal content with one id is one transaction with two receipts, regardless of spacing."""
    with_id = {"id": f'"{ID}"'.encode()}
    body = batch(single(**with_id), single(b"2"), single(b" 1", **with_id))
    submission = read(body)
    assert (0, 1, 0) == submission.order
    assert 2 == len(submission.transactions)


def test_one_id_with_two_contents_in_a_batch_is_refused():
    """The error names both positions."""
    with_id = {"id": f'"{ID}"'.encode()}
    body = batch(single(), single(b"1", **with_id), single(b"2", **with_id))
    expected = (422, "$.transactions[2].id", "is also used by $.transactions[1]")
    status, path, detail = refusal(body)
    assert expected == (status, path, detail.partition(",")[0])


def test_a_fault_far_into_a_large_batch_is_named():
    """Decoding in slices does not shift the reported index."""
    transactions = [single()] * 1000
    transactions[777] = single(b'{"n":1e999}')
    assert "$.transactions[777].payload.n" == refusal(batch(*transactions))[1]
    transactions[777] = single(b'{"n":1,"n":1}')
    assert "$.transactions[777].payload.n" == refusal(batch(*transactions))[1]
    transactions[777] = single(kind=b"1")
    assert "$.transactions[777].kind" == refusal(batch(*transactions))[1]


@pytest.mark.asyncio
async def test_a_large_batch_does_not_hold_the_loop():
    """The decoder yields to the event loop after each slice."""
    reading = read_submission(batch(*[single()] * MAX_BATCH_TRANSACTIONS), new_transaction_ids)
    turns, _ = await turns_during(reading)
    assert turns >= MAX_BATCH_TRANSACTIONS // 256


def test_locating_an_error_is_bounded(monkeypatch):
    """Locating the error on the fast path is bounded, so that it cannot block the event loop."""
    taken = 0
    take = json_scanner._Scanner._take_value

    def count(scanner, token):
        nonlocal taken
        taken += 1
        take(scanner, token)

    monkeypatch.setattr(json_scanner._Scanner, "_take_value", count)
    status, path, detail = refusal(single(b"[" + b"0," * 8_000 + b"]"))
    assert 0 < taken <= 1_000
    assert (400, "$") == (status, path)
    assert "byte" in detail


def test_a_fault_beyond_the_scanner_is_still_refused():
    """If the error lies beyond the scan limit, the path names only the transaction."""
    many = b"[" + b"1," * 30_000 + b"%s]"
    assert refusal(single(many % b'{"a":1,"a":1}'))[:2] == (422, "$")
    assert refusal(batch(single(many % b'{"a":1,"a":1}')))[:2] == (422, "$.transactions[0]")
    assert refusal(batch(single(many % b"NaN")))[:2] == (400, "$.transactions[0]")
    assert refusal(batch(single(many % b'"\xff"')))[:2] == (400, "$.transactions[0]")
    assert 422 == refusal(single(many % b"1e999"))[0]
    for depth in (100, 2_000, 200_000):  # the decoder exhausts its stack only at the last depth
        assert 422 == refusal(single(many % (b"[" * depth + b"]" * depth)))[0]


@pytest.mark.parametrize("fault", [b"NaN", b"1.", b"tru", b'"a\tb"', b"[1 2]", b"{}{"])
def test_a_fault_deep_in_a_batch_names_the_transaction(fault):
    good = [single(b'{"text":"]}, [","n":[1,{}]}')] * 3_000
    for after in ([], good):
        status, path, _ = refusal(batch(*good, single(fault), *after))
        assert 400 == status
        assert path.startswith("$.transactions[3000]")


def test_trailing_bytes_after_a_long_batch_are_an_error_of_the_body():
    assert "$" == refusal(batch(*[single()] * 3_000) + b"x")[1]


def test_a_null_id_is_replaced_by_a_generated_id():
    for payload in (b"1", b'"\\\\u0000"'):  # the second takes the slow path
        one = single(payload, id=b"null")
        (raw,) = read(one).transactions
        ids = transaction_ids([raw, *read(batch(one, one)).transactions])
        assert 3 == len(set(ids))


# JSON texts with arbitrary white space, escapes and duplicate keys.

_SPACE = st.text(" \t\r\n", max_size=2)
_LETTER = st.one_of(
    st.sampled_from(list('ab":{}[],/ \N{LATIN SMALL LETTER E WITH ACUTE}\N{SNOWMAN}')),
    st.characters(exclude_categories=["Cs"], exclude_characters="\x00"),
)


@st.composite
def _json_string(draw, letters=_LETTER):
    parts = []
    for letter in draw(st.lists(letters, max_size=4)):
        utf16 = letter.encode("utf-16-be")
        escaped = "".join(
            f"\\u{int.from_bytes(utf16[at : at + 2], 'big'):04x}" for at in range(0, len(utf16), 2)
        )
        must_escape = letter in '"\\' or letter < " "
        short = json.dumps(letter)[1:-1]
        parts.append(draw(st.sampled_from([escaped, short] if must_escape else [letter, escaped])))
    return '"' + "".join(parts) + '"'


@st.composite
def _container(draw, children):
    space = draw(_SPACE)
    if draw(st.booleans()):
        items = draw(st.lists(children, max_size=4))
        return f"[{space}" + f"{space},".join(items) + f"{space}]"
    # A small alphabet makes keys collide.
    keys = draw(st.lists(_json_string(st.sampled_from('ab"\\')), max_size=4))
    members = [f"{key}{space}:{space}{draw(children)}" for key in keys]
    return "{" + space + f",{space}".join(members) + "}"


_NUMBER = st.one_of(
    st.integers(-(2**63), 2**64 - 1).map(str),
    st.floats(allow_nan=False, allow_infinity=False).map(repr),
    st.sampled_from(["-0", "-0.0", "1e2", "1E+2", "0e-400", "0.1e-7"]),
)
_JSON_TEXT = st.recursive(
    st.one_of(st.sampled_from(["null", "true", "false"]), _NUMBER, _json_string()),
    _container,
    max_leaves=12,
)


def duplicates_in(text):
    """Return whether the standard library's parser finds duplicate keys."""
    found = False

    def look(pairs):
        nonlocal found
        members = dict(pairs)
        found = found or len(members) < len(pairs)
        return members

    json.loads(text, object_pairs_hook=look)
    return found


@settings(max_examples=60, deadline=None)
@given(_JSON_TEXT)
@example('{"a":": b","c":" :"}')
@example('{"a":"\\"","\\u0061":1}')
@example('{"\\\\":1,"\\\\\\\\":2}')
@example('{"a":{"a":"a"},"b":["a","a"]}')
def test_duplicate_keys_are_found_exactly(text):
    body = single(text.encode())
    if not duplicates_in(text):
        assert 1 == len(read(body).transactions)
        assert 2 == len(read(batch(body, body)).transactions)
        return
    for bad in (body, batch(single(), body)):
        status, path, detail = refusal(bad)
        assert (422, "is a duplicate key") == (status, detail)
        assert "payload" in path


@settings(max_examples=60, deadline=None)
@given(_JSON_TEXT)
def test_quotes_are_counted_exactly(text):
    """Each string and key counts as two quotes, regardless of escapes."""
    strings = 0

    def count(value):
        nonlocal strings
        if isinstance(value, str):
            strings += 1
        elif isinstance(value, list | tuple):
            for item in value:
                count(item)

    count(json.loads(text, object_pairs_hook=list))
    assert 2 * strings == count_quotes(text.encode())


@settings(max_examples=60, deadline=None)
@given(_JSON_TEXT.filter(lambda text: not duplicates_in(text)))
def test_a_payload_comes_back_as_it_was_sent(text):
    """JSON to canonical bytes and back to JSON is the same value, number for number."""
    (raw,) = read(single(text.encode())).transactions
    check_transaction(raw)
    payload = msgspec.msgpack.decode(decode_transaction(raw).payload)
    assert same(json.loads(text), json.loads(msgspec.json.encode(payload)))


@settings(deadline=None)
@given(st.binary(max_size=40), st.sampled_from(["body", "payload", "user_id", "batch"]))
def test_arbitrary_bytes_are_accepted_or_refused(junk, where):
    """Any input is accepted or refused with a 4xx, and no other exception is raised."""
    body = {
        "body": junk,
        "payload": single(junk),
        "user_id": single(user_id=junk),
        "batch": batch(single(), junk),
    }[where]
    try_to_read(body)


@settings(deadline=None)
@given(st.text(st.sampled_from(list('{}[]",:1e-\\u0aN \ud800')), max_size=24))
def test_near_json_is_accepted_or_refused(text):
    body = single(text.encode("utf-8", "surrogatepass"))
    try_to_read(body)


def try_to_read(body):
    """Decode a body, and assert that the result is valid or that the refusal can be encoded."""
    refused = None
    transactions = []
    try:
        transactions = read(body).transactions
    except ProblemError as error:
        refused = error.problem
    for raw in transactions:
        check_transaction(raw)
    assert refused is None or refused.status in {400, 413, 422}
    assert refused is None or msgspec.json.encode(refused)
