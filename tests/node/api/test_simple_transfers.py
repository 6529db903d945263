"""The fast path for transfers over HTTP gives the same bytes as the general path, or gives up."""

import asyncio
import json
import re
from random import Random
from types import SimpleNamespace
from uuid import UUID

import pytest
from msgspec import structs

from bitnexus.consensus.accounts.fast_path import convert_requests
from bitnexus.consensus.compiled import LIBRARY
from bitnexus.consensus.decisions import is_decision
from bitnexus.node.account_types import encode_exact
from bitnexus.node.api.account_reads import cached_account_reply
from bitnexus.node.api.operation_decoder import read_operation, read_operations
from bitnexus.node.api.problem_kinds import ProblemError
from bitnexus.node.api.simple_operations import MAX_OTHERS, read_simple_operations
from bitnexus.node.api.simple_transfers import posted_bodies, read_simple_batch, read_simple_singles
from bitnexus.node.input.account_requests import NewTransfer, encode_transfer
from bitnexus.node.input.operations import (
    follow_up_operation,
    open_operation,
    simple_postings,
    transfer_operation,
)
from bitnexus.node.outcomes import Decided, NodeReceipt
from bitnexus.node.runtime.account_views import Original, Recorded, account_view, transfer_view
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.test_fast_path import (
    SEEDS,
    decided,
    make_books,
    make_requests,
    with_holds,
)

pytestmark = pytest.mark.skipif(LIBRARY is None, reason="no C compiler, so there is no fast path")

ID = str(UUID(int=7))
SIMPLE = {"from": "b", "to": "a", "amount": "19.90", "currency": "EUR"}
POSTINGS = [
    {"account": account, "amount": amount, "currency": "EUR"}
    for account, amount in (("z", "-1.50"), ("a", "+2"), ("b", "-0.5"))
]
SIGNATURES = [{"key": digit * 64, "signature": digit * 128} for digit in "b1a"]
TAKEN = [
    SIMPLE | {"id": ID, "signatures": SIGNATURES},
    SIMPLE | {"id": ID},
    SIMPLE | {"id": "order-17"},
    SIMPLE | {"key": "order-17", "amount": "100", "memo": None},
    SIMPLE | {"id": ID, "date": "2024-02-29", "memo": 'ü"\\', "reference": "r"},
    SIMPLE | {"id": ID, "metadata": {"b": [1, 0.5], "a": None}},
    {"key": "order-17", "postings": POSTINGS},
    SIMPLE | {"id": "stay-4", "hold_s": 86_400},
]
ODD = {
    "id": [None, "7", "", "u\u0308", "x" * 256, "x" * 257, "0" * 32, f"{{{ID}}}", "z" + ID[1:]],
    "key": [None, "", "k", "\0", "k" * 1025],
    "from": [None, "", "a", "ü" * 129],
    "to": [None, "b", "\0"],
    "amount": [
        None,
        "",
        "0",
        "-1",
        "-10",
        "1.",
        "1.5.0",
        "010",
        ".0",
        "0.0",
        "1.0.0",
        "01",
        "+1",
        "1e0",
        "1." + "0" * 99,
        1,
    ],
    "currency": [None, "eur"],
    "postings": [None, [], POSTINGS, POSTINGS[:2], POSTINGS[1:2]],
    "hold_s": [None, 0, 5],
    "if_version": [{}, {"a": 1}],
    "date": ["", "2023-02-29"],
    "memo": ["", "m" * 1025],
    "metadata": [False, 2**64, "\0", "m" * 70_000, json.loads("[" * 33 + "]" * 33)],
    "signatures": [None, [], SIGNATURES[:1], SIGNATURES * 2, [{"key": "a" * 64, "signature": ""}]],
    "unknown": [1],
}


def both_forms(body):
    single, batch = read_simple_singles([body]), read_simple_batch(b'{"transfers":[%b]}' % body)
    assert (single is None) == (batch is None)
    return single and (*single, *batch)


def general(body):
    return read_operation(body, NewTransfer, encode_transfer).raw


@pytest.mark.parametrize("document", TAKEN)
def test_usual_transfers_take_the_fast_path_and_odd_ones_never_differ(document):
    body = json.dumps(document).encode()
    assert both_forms(body) == (general(body),) * 2
    for field, values in ODD.items():
        for value in values:
            changed = document | {field: value}
            body = json.dumps(changed).encode()
            start = 0 if changed.get("id") or changed.get("key") else 19  # skips a generated id
            for raw in both_forms(body) or ():
                assert general(body)[start:] == raw[start:]


@pytest.mark.parametrize(
    "more",
    [b'"to":"c"', b'"metadata":{"a":1,"a":2}', b'"metadata":0.1234567890123456789012', b'"memo":'],
)
def test_duplicate_keys_and_inexact_numbers_are_left_to_the_general_path(more):
    assert both_forms(json.dumps(SIMPLE).encode()[:-1] + b",%b}" % more) is None


def converted(body):
    single = convert_requests([body], [bytes(16)], are_batches=False)
    batch = convert_requests([b' {"transfers" : [%b]}\n' % body], [bytes(16)], are_batches=True)
    assert single == batch
    return single and single[0]


@pytest.mark.parametrize("seed", SEEDS)
def test_the_library_converts_json_like_the_general_path_or_gives_up(seed):
    random = Random(seed)
    texts = ["ü", "x" * 31, "x" * 32, "y" * 255, "y" * 256, "\U0010ffff"]
    document = SIMPLE | {
        "from": random.choice(texts),
        "amount": random.choice(["10", "10.00", "0.50", "1.05", "100.0"]),
        **random.choice([{"id": str(UUID(bytes=random.randbytes(16)))}, {"key": "k" * 1024}]),
        **dict(random.sample([("date", "2024-02-29"), ("memo", texts[-2]), ("reference", "r")], 2)),
        **random.choice([{}, {"hold_s": random.choice([1, 200, 86_400, 315_360_000])}]),
    }
    fields = random.sample(list(document.items()), len(document))
    body = json.dumps(dict(fields), ensure_ascii=False, indent=random.choice([None, 1])).encode()
    assert general(body) == converted(body)
    for _ in range(600):
        at = random.choice([found.start() for found in re.finditer(rb"[^kxy]|$", body)])
        byte = random.choice(
            [b"", *(bytes([one]) for one in b'\0\t\x0b "+,-.09:Aa\\{}\x7f\x80\xff')]
        )
        changed = body[:at] + byte + body[at + random.randrange(2) :]
        if raw := converted(changed):
            assert general(changed) == raw


def test_the_library_reads_no_transfer_across_bodies_or_without_a_default_id():
    body, ids = json.dumps(SIMPLE).encode(), [bytes(16)] * 2
    assert convert_requests([body, body], ids, are_batches=False)
    assert convert_requests([body, body], ids[:1], are_batches=False) is None
    for bodies in ([body + b"," + body], [body[:9], body[9:]], [body, b""]):
        assert convert_requests(bodies, ids, are_batches=False) is None


def test_a_batch_past_a_limit_is_left_to_the_general_path():
    def read(count, **more):
        return read_simple_batch(json.dumps({"transfers": [SIMPLE | more] * count}).encode())

    assert len(set(read(2_000))) == 2_000
    assert read(0) is read(2_001) is read(4, metadata=[[]] * 9_000) is None


@pytest.mark.parametrize("seed", SEEDS)
def test_both_ways_build_the_same_response(seed):
    random = Random(seed)
    transactions = [
        raw for _ in range(4) for raw in decided(make_requests(random), make_books(random))[0]
    ]
    outcomes = [
        Decided(
            NodeReceipt(raw[3:19], at // 9, at % 9, bytes([at // 9]) * 32, at // 9 * 10**11), raw
        )
        for at, raw in enumerate(filter(is_decision, transactions))
    ]
    pairs = [pair for pair in zip(outcomes, posted_bodies(outcomes), strict=True) if pair[1]]
    assert {b'"signers":[]' in body for _, body in pairs} == {True, False}
    for outcome, body in pairs:
        assert encode_exact(transfer_view(Recorded.of(outcome), None)) == body


@pytest.mark.parametrize("seed", SEEDS[:10] + SEEDS[30:])
def test_both_ways_describe_holds_and_captures_alike(seed):
    books, requests, _ = with_holds(Random(seed))
    stored = {raw[3:19]: raw for raw in filter(is_decision, decided(requests, books)[0])}
    stored |= books.decisions
    outcomes = {one: Decided(NodeReceipt(one, 1, 2, bytes(32), 0), stored[one]) for one in stored}
    for outcome in outcomes.values():
        recorded = Recorded.of(outcome)
        original = getattr(recorded.decision.operation.terms, "original", None)
        (body,) = posted_bodies([outcome], [stored.get(original, b"")])
        if body and original:
            inherited = Original.of(Recorded.of(outcomes[original]), recorded.decision)
            recorded = structs.replace(recorded, original=inherited)
        assert body is None or body == encode_exact(transfer_view(recorded, None))


def test_a_hold_and_its_capture_are_described_without_python():
    books, postings = MemoryBooks(), simple_postings("a", "b", "5", "EUR")
    books.follow(books.decide(*(open_operation(one, currency="EUR", floor=None) for one in "ab")))
    books.now_us = 1_700_000_000_000_042
    hold, capture = books.decide(
        transfer_operation(postings, hold_s=60, operation_id="h", memo="Room 4"),
        follow_up_operation("capture", "h", amount="3.5"),
    )
    receipt = NodeReceipt(bytes(16), 1, 2, bytes(32), 0)
    bodies = posted_bodies([Decided(receipt, hold), Decided(receipt, capture)], [b"", hold])
    held, captured = map(json.loads, bodies)
    assert held["expires_at"] == "2023-11-14T22:14:20.000042Z"
    assert (captured["memo"], captured["released"][0]["amount"]) == ("Room 4", "1.50")


FOLLOW_UP = {"original": "stay-4", "id": "stay-4:end"}
MEMBERS = [
    *({"transfer": one} for one in TAKEN),
    *({kind: FOLLOW_UP} for kind in ("capture", "void", "reverse")),
    *({kind: FOLLOW_UP | {"amount": "1.50"}} for kind in ("capture", "void", "increase")),
    {"capture": {"original": ID, "key": "k", "date": "2024-02-29", "metadata": {"a": 1}}},
    {"capture": FOLLOW_UP | {"final": False, "memo": "m", "reference": "r"}},
]


def general_members(body):
    try:
        read = asyncio.run(read_operations(body))
    except ProblemError:
        return None
    return [(one.raw, one.path, one.original) for one in read.members]


def simple_members(body, *, allows_options=True):
    read = read_simple_operations(body, allows_options=allows_options)
    return read and [(one.raw, one.path, one.original) for one in read]


def test_both_ways_read_a_batch_of_operations_alike():
    body = json.dumps({"operations": MEMBERS, "atomic": False}).encode()
    assert simple_members(body) == general_members(body) is not None
    assert simple_members(body, allows_options=False) is None


@pytest.mark.parametrize("kind", ["capture", "void", "reverse"])
def test_an_odd_follow_up_is_read_like_the_general_path_or_left_to_it(kind):
    more = {"original": ["", ID, "u\u0308"], "final": [True, False], "postings": [[], POSTINGS]}
    more |= {"valid_until": ["2030-01-01T00:00:00Z"], "signatures": [[], SIGNATURES]}
    for field, values in (ODD | more).items():
        for value in values:
            document = {"key": "k"} if field == "id" else {}
            member = {kind: FOLLOW_UP | document | {field: value}}
            body = json.dumps({"operations": [member]}).encode()
            assert simple_members(body) in (None, general_members(body))


@pytest.mark.parametrize(
    "body",
    [
        '{"operations":[%s],"atomic":true}',
        '{"operations":[%s],"dry_run":true}',
        '{"operations":[%s],"atomic":true,"atomic":false}',
        '{"operations":[%s,{}]}',
        '{"operations":[%s,{"void":{"original":"a"},"capture":{"original":"a"}}]}',
        '{"operations":[%s,{"void":{"original":"a"},"void":{"original":"b"}}]}',
        '{"operations":[%s,{"open":{"account":"a","currency":"EUR"}}]}',
        '{"operations":[%s' + ',{"reverse":{"original":"a"}}' * (MAX_OTHERS + 1) + "]}",
        '{"operations":[%s' + ',{"void":{"original":"a"}}' * 2_000 + "]}",
    ],
    ids=lambda body: body[17:70],
)
def test_other_lists_of_operations_are_left_to_the_general_path(body):
    assert simple_members((body % json.dumps({"void": FOLLOW_UP})).encode()) is None


def test_both_ways_escape_every_character_alike():
    text = "".join(map(chr, range(1, 0x90))) + "\u2028\U0010ffff"
    books = MemoryBooks()
    opened = (open_operation(one, currency="EUR", floor=None) for one in ("a", text))
    books.follow(books.decide(*opened))
    postings = simple_postings("a", text, "1", "EUR")
    request = transfer_operation(postings, memo=text, reference=text, metadata={text: text})
    (raw,), _ = decided([request], books)
    outcome = Decided(NodeReceipt(raw[3:19], 7, 1_999, bytes(32), 0), raw)
    assert [encode_exact(transfer_view(Recorded.of(outcome), None))] == posted_bodies([outcome])


@pytest.mark.parametrize("seed", range(10))
def test_both_ways_describe_an_account_alike(seed):
    accounts = make_books(Random(seed)).accounts
    node = SimpleNamespace(account_at_hand=accounts.get, applied_index=7)
    for name, state in accounts.items():
        reply = cached_account_reply(node, name)
        if state.controls.metadata_id is None:
            assert encode_exact(account_view(state, 7)) == reply.body
        else:
            assert reply is None  # the metadata needs a read
