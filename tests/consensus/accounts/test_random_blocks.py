"""Leaders and followers agree on random blocks, and followers reject every changed decision."""

from dataclasses import replace
from random import Random

import msgspec
import pytest
from msgspec import structs

from bitnexus.consensus.accounts.blocks import BlockBuilder, BlockChanges, check_decisions
from bitnexus.consensus.accounts.operations import (
    MAX_HOLD_S,
    Expire,
    Posting,
    TransferTerms,
    encode_operation,
    scope_of,
)
from bitnexus.consensus.accounts.results import states_in
from bitnexus.consensus.block import InvalidBlockError, check_content
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.member.forward_checks import check_request
from bitnexus.node.protocol.input.operations import open_operation
from tests.consensus.accounts.format_2_history import is_valid
from tests.consensus.accounts.memory_books import PARENT, SEALER, MemoryBooks, pay
from tests.consensus.accounts.random_books import (
    KEYS,
    SEEDS,
    decided,
    effects_of,
    mutated,
    with_holds,
)


def block_of(transactions, books):
    return SEALER.seal(PARENT, term=1, transactions=transactions, wall_us=books.now_us)


def with_accounts():
    books = MemoryBooks()
    books.follow(books.decide(*(open_operation(name, currency="EUR", floor=None) for name in "ab")))
    return books


@pytest.mark.parametrize("seed", SEEDS)
def test_deciding_verifying_and_reading_a_block_give_the_same_changes(seed):
    books, requests, _ = with_holds(Random(seed))
    transactions, effects = decided(requests, books)
    block = block_of(transactions, books)
    verified = check_decisions(block, books, chain_format=3)
    read = BlockChanges.of(block)
    assert effects == effects_of(verified) == effects_of(read)
    assert verified.states == states_in(transactions)
    assert verified.accounts == read.accounts
    assert verified.declined == read.declined


@pytest.mark.parametrize("seed", SEEDS)
def test_a_follower_rejects_any_change_of_a_result(seed):
    random = Random(seed)
    books, requests, _ = with_holds(random)
    for request in requests:
        (raw,), _ = decided([request], books)
        fields = msgspec.msgpack.decode(raw)
        if len(fields) != 3 or len(parts := fields[2]) == 1:
            continue
        number = random.randrange(1, len(parts))
        parts[number] = parts[number][:16] + mutated(random, parts[number][16:])
        if (forged := ENCODER.encode(fields)) != raw:
            with pytest.raises(InvalidBlockError, match=r"results: differ|author: "):
                check_decisions(block_of([forged], books), books, chain_format=3)


@pytest.mark.parametrize(
    "encode_again",
    [
        lambda first, second: [b"\x93\xc5\x00" + first[2:], second],
        lambda first, second: [first[:-1], first[-1:] + second],
        lambda first, second: [first + second[:1], second[1:]],
    ],
    ids=["wide header", "early boundary", "late boundary"],
)
def test_the_same_decisions_in_other_bytes_are_rejected(encode_again):
    books = with_accounts()
    block = block_of(books.decide(pay("a", "b"), pay("b", "a")), books)
    transactions = tuple(encode_again(*block.transactions))
    with pytest.raises(InvalidBlockError, match="decision"):
        check_content(replace(block, transactions=transactions, body=ENCODER.encode(transactions)))


def test_an_amount_may_be_a_subclass_of_str():
    class Text(str):
        __slots__ = ()

    assert pay(amount="5.5", operation_id="a") == pay(amount=Text("5.5"), operation_id="a")


def test_a_requested_expiry_is_invalid():
    books = with_accounts()
    hold = pay("a", "b", hold_s=1)
    books.follow(books.decide(hold))
    terms = Expire(original=hold[3:19])
    request = encode_operation(terms, operation_id=bytes(16), user_id=scope_of(terms))
    builder = BlockBuilder([request], books, timestamp_us=10**6, salts=SEALER.salts(PARENT, 1))
    assert not builder.finish(check_request).decisions
    assert builder.invalid == [bytes(16)]


def test_transfers_fill_a_block_with_distinct_salts():
    books = with_accounts()
    requests = [pay("a", "b", memo="m" * 700) for _ in range(1_300)]
    transactions = books.decide(*requests)
    books.follow(transactions)
    assert 1_000 < len(transactions) < len(requests)
    salts = {part[:16] for raw in transactions for part in msgspec.msgpack.decode(raw)[2]}
    assert len(salts) == 3 * len(transactions)


@pytest.mark.parametrize(
    "change",
    [
        *({"amount": value} for value in ("01", "1.0", "1.", ".5", "0", "+1", "1e2", "", "1.2.3")),
        {"amount": "0." + "0" * 18 + "1"},
        *({"currency": value} for value in ("eur", "1EUR", "", "E" * 17)),
        *(
            {"date": value}
            for value in ("1900-02-29", "0000-01-01", "2026-04-31", "2026-13-01", "")
        ),
        *({"memo": value} for value in ("", "m" * 1025, "\0")),
        *({"target": value} for value in ("", "a", "b" * 257)),
        {"reference": "r" * 257},
        *({"hold_s": value} for value in (0, -1, MAX_HOLD_S + 1)),
        {"scope": "b"},
        *({"keys": value} for value in (KEYS[:1] * 2, KEYS[1::-1], [bytes(31)])),
        {"credit": "2"},
        {"payload": "m" * 65_500},
    ],
    ids=lambda change: repr(change)[:30],
)
def test_each_invalid_field_is_rejected(change):
    def encode(
        amount="1",
        credit=None,
        currency="EUR",
        target="b",
        scope="a",
        payload=0,
        keys=(),
        **booking,
    ):
        postings = Posting("a", f"-{amount}", currency), Posting(target, credit or amount, currency)
        terms = "transfer", *structs.astuple(TransferTerms(postings=postings, **booking))[:-1]
        return ENCODER.encode(
            (bytes(16), scope, "transfer", payload, terms, [(key, bytes(64)) for key in keys])
        )

    assert not is_valid(encode(**change))
    assert is_valid(encode())
