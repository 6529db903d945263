"""Chain format 4: the bytes of authors, and postings of zero."""

import json
from itertools import repeat
from random import Random

import pytest

from bitnexus.cluster.checker.bank_decoding import decode_recorded
from bitnexus.consensus.accounts.blocks import BlockBuilder, check_decisions
from bitnexus.consensus.block import InvalidBlockError, transaction_id
from bitnexus.consensus.decisions import author_of, decode_stored
from bitnexus.consensus.payload import ENCODER
from tests.consensus.accounts.format_4_chain import BLOCKS, STALLS, vectors
from tests.consensus.accounts.memory_books import PARENT, SEALER, MemoryBooks
from tests.consensus.accounts.payment_tables import START, build, check_table, id_of
from tests.house_rules import ROOT

NAMES = ("", "a", "ann", "Z_9-", "c" * 31, "d" * 32, "e" * 63)
PAYMENTS = [build("post bank=-1 ada=1", str(number))[0] for number in range(5)]


@pytest.fixture
def books():
    books = check_table(START, MemoryBooks(4))
    books.follow(books.decide(*(build(f"open {one}", one)[0] for one in STALLS)))
    return books


def sealed(books, requests, names=None):
    authors = zip(map(transaction_id, requests), names or repeat("ann"), strict=False)
    builder = BlockBuilder(
        requests,
        books,
        timestamp_us=books.now_us,
        salts=repeat(bytes(16)),
        chain_format=books.chain_format,
        authors={one: name for one, name in authors if name},
    )
    return list(builder.finish().decisions.values())


def block_of(decisions, wall_us=0):
    return SEALER.seal(PARENT, term=1, transactions=decisions, wall_us=wall_us)


def with_parts(raw, change):
    stored = decode_stored(raw)
    return ENCODER.encode((stored.id, stored.verdict, change(stored.parts)))


def test_the_vectors_are_unchanged():
    pinned = json.loads((ROOT / "tests/vectors/authors.json").read_text())
    assert vectors() == pinned
    decisions = [bytes.fromhex(raw) for one in pinned["blocks"][2:] for raw in one["transactions"]]
    expected = [author or None for rows in BLOCKS for author, _ in rows]
    expected.insert(-1, None)  # the expiry
    assert expected == list(map(author_of, decisions))
    assert expected == [decode_recorded(raw).author for raw in decisions]
    last_part = decode_stored(bytes.fromhex(pinned["blocks"][3]["transactions"][0])).parts[-1]
    example = f"salt       {last_part[:16].hex()}\nauthor     {last_part[16:].hex()} "
    assert example in (ROOT / "docs/reference/spec/formats.md").read_text()


@pytest.mark.parametrize("seed", range(3))
def test_a_follower_accepts_the_authors_that_a_leader_records(books, seed):
    """With 13 payees and an author, a decision has 16 parts and a longer header."""
    random = Random(seed)

    def transfer(number):
        hold = " hold_s=9" if number % 2 else ""
        payees = STALLS[: random.choice((1, 12 if hold else 13))]
        postings = f"bank=-{len(payees)} " + " ".join(f"{one}=1" for one in payees)
        return f"t{number}: post {postings}{hold}"

    transfers = [transfer(number) for number in range(random.choice((15, 16, 40)))]
    holds = [row.split(":")[0] for row in transfers if "hold_s" in row]
    for rows in (transfers, [f"{random.choice(('capture', 'void'))} {one}" for one in holds]):
        requests, names = [build(row, row)[0] for row in rows], random.choices(NAMES, k=len(rows))
        decisions = sealed(books, requests, names)
        assert names == [author_of(raw) or "" for raw in decisions]
        books.follow(decisions)


@pytest.mark.parametrize(
    "data",
    [
        *(b"", b"\xc0", b"\xa0", b"\xa3a b", b"\xa1@", b"\xa1`", b"\xa1{", b"\xa2\xc3\xa9"),
        *(b"\xd9\x03ann", b"\xa3ann\xa1x", b"\xa4ann", b"\xc4\x03ann", b"\xd9\x40" + b"a" * 64),
    ],
)
def test_a_follower_rejects_a_malformed_author(books, data):
    decisions = sealed(books, PAYMENTS)
    decisions[2] = with_parts(decisions[2], lambda parts: [*parts[:-1], bytes(16) + data])
    with pytest.raises(InvalidBlockError):
        check_decisions(block_of(decisions), books, chain_format=4)


@pytest.mark.parametrize("order", [(0, 1, 2, 3, 3), (0, 3, 1, 2), (0, 1, 3)])
def test_a_follower_rejects_a_misplaced_author(books, order):
    decisions = sealed(books, PAYMENTS)
    decisions[2] = with_parts(decisions[2], lambda parts: [parts[one] for one in order])
    with pytest.raises(InvalidBlockError):
        check_decisions(block_of(decisions), books, chain_format=4)


def test_a_follower_rejects_the_author_of_an_expiry(books):
    names = [f"h{number}" for number in range(5)]
    books.follow(books.decide(*(build("post bank=-1 ada=1 hold_s=1", one)[0] for one in names)))
    books.now_us = 1_000_000
    decisions = books.decide(due_holds=list(map(id_of, names)))
    decisions[2] = with_parts(decisions[2], lambda parts: [*parts, bytes(16) + b"\xa3ann"])
    with pytest.raises(InvalidBlockError, match="author: is not allowed"):
        books.follow(decisions)


def test_format_3_neither_records_nor_accepts_an_author(books):
    decisions, books.chain_format = sealed(books, PAYMENTS), 3
    with pytest.raises(InvalidBlockError, match="author: is not allowed"):
        books.follow(decisions)
    assert {None} == set(map(author_of, sealed(books, PAYMENTS)))


ORIGINALS = """
    sale: post ada=-5 shop=5 fees=0          | accepted | ada 95.00, shop 5.00
    card: post ada=-5 shop=5 fees=0 hold_s=9 | accepted | ada 95.00/5.00
"""


@pytest.mark.parametrize("zero", ["fees=0", "bob=0", "ghost=0", "shop=0:JPY"])
@pytest.mark.parametrize(
    ("follow_up", "effects"),
    [
        ("reverse sale ada=2 shop=-2", "ada 97.00/5.00, shop 3.00 [posted]"),
        ("capture card ada=-2 shop=2", "ada 93.00, shop 7.00 [captured]"),
        ("void card ada=-2 shop=2", "ada 95.00/3.00 [held]"),
        ("increase card ada=-2 shop=2", "ada 95.00/7.00 [held]"),
    ],
)
def test_only_format_4_ignores_a_posting_of_zero(follow_up, effects, zero):
    books = check_table(ORIGINALS)
    exceeds = "exceeds_transfer" if "sale" in follow_up else "exceeds_hold"
    reason = "currency_mismatch" if "JPY" in zero else exceeds
    check_table(f"{follow_up} {zero} | {reason} |", books)
    books.chain_format = 4
    check_table(f"{follow_up} {zero} | accepted | {effects}", books)


def test_format_4_declines_other_postings_of_a_foreign_account():
    table = """
        reverse sale ada=2 shop=-2 bob=1 bob=-1 | exceeds_transfer |
        capture card ada=-2 shop=1 fees=1 bob=0 | exceeds_hold     |
    """
    check_table(START + ORIGINALS + table, MemoryBooks(4))
