"""The C library builds the same responses as the views, for every scope, or gives up."""

import json
from random import Random
from types import SimpleNamespace

import pytest
from msgspec import structs

from bitnexus.consensus.compiled import LIBRARY
from bitnexus.consensus.decisions import decode_stored, is_decision
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.api.handlers.account_reads import cached_account_reply
from bitnexus.node.api.messages.fast_responses import posted_bodies
from bitnexus.node.books.account_views import Original, Recorded, account_view, transfer_view
from bitnexus.node.keys.access import Users
from bitnexus.node.protocol.account_types import encode_exact
from bitnexus.node.protocol.input.operations import (
    follow_up_operation,
    open_operation,
    simple_postings,
    transfer_operation,
)
from bitnexus.node.protocol.outcomes import Decided, NodeReceipt
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.random_books import (
    SEEDS,
    decided,
    make_books,
    make_requests,
    with_holds,
)

pytestmark = pytest.mark.skipif(LIBRARY is None, reason="no C compiler, so there is no fast path")


def some_scope(random, outcomes):
    """Return no scope, or some of the outcomes' accounts and parts of their names."""
    names = sorted({one.name for each in outcomes for one in Recorded.of(each).decision.accounts})
    near = [*names, *(name + "x" for name in names), *(name[:-1] or "x" for name in names)]
    scope = Users(frozenset(random.sample(near, len(names))), (random.choice(near),))
    return random.choice([None, scope, scope])


def with_some_author(random, raw):
    stored, author = decode_stored(raw), random.choice([None, "a", "b" * 31, "c" * 63])
    if author is None or stored.has_author:
        return raw
    parts = [*stored.parts, bytes(16) + ENCODER.encode(author)]
    return ENCODER.encode(structs.replace(stored, parts=parts))


@pytest.mark.parametrize("seed", SEEDS)
def test_both_ways_build_the_same_response(seed):
    random = Random(seed)
    transactions = [
        with_some_author(random, raw)
        for _ in range(4)
        for raw in filter(is_decision, decided(make_requests(random), make_books(random))[0])
    ]
    outcomes = [
        Decided(
            NodeReceipt(raw[3:19], at // 9, at % 9, bytes([at // 9]) * 32, at // 9 * 10**11), raw
        )
        for at, raw in enumerate(transactions)
    ]
    scope = some_scope(random, outcomes)
    pairs = [pair for pair in zip(outcomes, posted_bodies(outcomes, scope), strict=True) if pair[1]]
    assert {b'"signers":[]' in body for _, body in pairs} == {True, False}
    assert (scope is None) == any(json.loads(body)["author"] for _, body in pairs)
    for outcome, body in pairs:
        assert encode_exact(transfer_view(Recorded.of(outcome), scope)) == body


@pytest.mark.parametrize("seed", SEEDS[:10] + SEEDS[30:])
def test_both_ways_describe_holds_and_captures_alike(seed):
    books, requests, _ = with_holds(Random(seed))
    stored = {raw[3:19]: raw for raw in filter(is_decision, decided(requests, books)[0])}
    random = Random(seed)
    stored = {one: with_some_author(random, raw) for one, raw in (stored | books.decisions).items()}
    outcomes = {one: Decided(NodeReceipt(one, 1, 2, bytes(32), 0), stored[one]) for one in stored}
    scope = some_scope(Random(seed), outcomes.values())
    for outcome in outcomes.values():
        recorded = Recorded.of(outcome)
        original = getattr(recorded.decision.operation.terms, "original", None)
        (body,) = posted_bodies([outcome], scope, [stored.get(original, b"")])
        if body and original:
            inherited = Original.of(Recorded.of(outcomes[original]), recorded.decision)
            recorded = structs.replace(recorded, original=inherited)
        assert body is None or body == encode_exact(transfer_view(recorded, scope))


def test_a_hold_and_its_capture_are_described_without_python():
    books, postings = MemoryBooks(), simple_postings("a", "b", "5", "EUR")
    books.follow(books.decide(*(open_operation(one, currency="EUR", floor=None) for one in "ab")))
    books.now_us = 1_700_000_000_000_042
    hold, capture = books.decide(
        transfer_operation(postings, hold_s=60, operation_id="h", memo="Room 4"),
        follow_up_operation("capture", "h", amount="3.5"),
    )
    receipt = NodeReceipt(bytes(16), 1, 2, bytes(32), 0)
    bodies = posted_bodies([Decided(receipt, hold), Decided(receipt, capture)], None, [b"", hold])
    held, captured = map(json.loads, bodies)
    assert held["expires_at"] == "2023-11-14T22:14:20.000042Z"
    assert (captured["memo"], captured["released"][0]["amount"]) == ("Room 4", "1.50")


def test_both_ways_escape_every_character_alike():
    text = "".join(map(chr, range(1, 0x90))) + "\u2028\U0010ffff"
    books = MemoryBooks()
    opened = (open_operation(one, currency="EUR", floor=None) for one in ("a", text))
    books.follow(books.decide(*opened))
    postings = simple_postings("a", text, "1", "EUR")
    request = transfer_operation(postings, memo=text, reference=text, metadata={text: text})
    (raw,), _ = decided([request], books)
    outcome = Decided(NodeReceipt(raw[3:19], 7, 1_999, bytes(32), 0), raw)
    assert [encode_exact(transfer_view(Recorded.of(outcome), None))] == posted_bodies(
        [outcome], None
    )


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
