"""A follower rejects every block whose decisions differ from its own, and every invalid request."""

from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID

import msgspec
import pytest

from bitnexus.consensus.accounts.blocks import BlockChanges, DecisionCheck, unique_ids
from bitnexus.consensus.accounts.operations import (
    Expire,
    check_operation,
    encode_operation,
    scope_of,
)
from bitnexus.consensus.accounts.results import decode_decision, records_in
from bitnexus.consensus.block import (
    InvalidBlockError,
    InvalidTransactionError,
    block_from_parts,
    check_content,
    encode_transaction,
)
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.protocol.input.operations import (
    conditional_record,
    follow_up_operation,
    open_operation,
    update_operation,
)
from tests.consensus.accounts.memory_books import RECORD, MemoryBooks, pay, post


@pytest.fixture
def books():
    books = MemoryBooks()
    bank = open_operation("bank", currency="EUR", floor=None)
    books.follow(books.decide(bank, open_operation("ada", currency="EUR")))
    return books


def changed(raw, *, identifier=None, verdict=None, parts=lambda parts: parts):
    fields = msgspec.msgpack.decode(raw)
    return ENCODER.encode((identifier or fields[0], verdict or fields[1], parts(fields[2])))


def richer(parts):
    return [*parts[:-1], parts[-1].replace(b"500", b"900")]


@pytest.mark.parametrize(
    ("forge", "cause"),
    [
        (lambda raw: [changed(raw, verdict="insufficient_funds")], "the rules give 'accepted'"),
        (lambda raw: [changed(raw, parts=richer)], "results: differ"),
        (lambda raw: [changed(raw, parts=lambda parts: parts[:-1])], "results: differ"),
        (lambda raw: [changed(raw, parts=lambda parts: [*parts, parts[1]])], "results: differ"),
        (lambda raw: [changed(raw, parts=lambda _: [b"short"])], "operation"),
        (lambda raw: [changed(raw, identifier=bytes(16))], "differs from the id"),
        (lambda raw: [raw, RECORD], "neither a plain record"),
        (lambda raw: [pay(), raw], "neither a plain record"),
        (lambda raw: [RECORD[:10], raw], "neither a plain record"),
    ],
)
def test_a_forged_decision_is_rejected(books, forge, cause):
    with pytest.raises(InvalidBlockError, match=cause):
        books.follow(forge(*books.decide(pay())))


def test_a_decision_is_rejected_before_the_switch(books):
    with pytest.raises(InvalidBlockError, match="format 1 has no decisions"):
        books.follow(books.decide(pay()), chain_format=1)


def test_an_early_expiry_is_rejected(books):
    books.follow(books.decide(pay(hold_s=60, operation_id=UUID(int=1))))
    terms = Expire(original=UUID(int=1).bytes)
    books.now_us = 60_000_000
    (expiry,) = books.decide(
        encode_operation(terms, operation_id=bytes(16), user_id=scope_of(terms))
    )
    books.now_us -= 1
    with pytest.raises(InvalidBlockError, match="verdict"):
        books.follow([expiry])
    with pytest.raises(InvalidBlockError, match="never declined"):
        books.follow([changed(expiry, verdict="hold_expired")])


def test_the_root_covers_every_byte_of_a_decision(books):
    block = books.follow(books.decide(pay(), RECORD))
    for position in range(len(block.body)):
        body = bytearray(block.body)
        body[position] ^= 1
        with pytest.raises(InvalidBlockError):
            check_content(block_from_parts(block.header_bytes, block.signature, bytes(body)))


def test_every_part_has_its_own_salt(books):
    decisions = books.decide(*(pay() for _ in range(1_000)))
    salts = {part[:16] for raw in decisions for part in msgspec.msgpack.decode(raw)[2]}
    assert len(salts) == 3_000


@pytest.mark.parametrize("amount", ["19.90", "+019.900", Decimal("19.9"), Decimal("199E-1")])
def test_equal_amounts_have_equal_bytes(amount):
    assert pay(amount=amount, operation_id="k") == pay(amount="19.9", operation_id="k")


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: pay(amount=19.99), "amount: must be a string .* float"),
        (lambda: pay(amount="-1"), "amount: must be positive"),
        (lambda: pay(amount="0.00"), "amount: must be positive"),
        (lambda: pay(amount="1e3"), "amount: must be a decimal number"),
        (lambda: pay(amount="1,00"), "amount: must be a decimal number"),
        (lambda: pay(amount=Decimal("NaN")), "amount: must be a decimal number"),
        (lambda: pay(amount=10**5000), "more than 38 digits"),
        (lambda: pay(amount="0." + "1" * 19), "more than 18 decimals"),
        (lambda: pay(target="bank"), "to: must differ"),
        (lambda: pay(currency="eur"), "currency: must be 1 to 16 upper-case"),
        (lambda: pay(currency="1INCH"), "underscores and start with a letter"),
        (lambda: pay(hold_s=0), "hold_s: must be from 1"),
        (lambda: pay(date="2026-02-30"), "date: must be a date"),
        (lambda: pay(date="20260228"), "date: must be a date"),
        (lambda: pay(memo="a\0"), "memo: must not contain a NUL"),
        (lambda: pay(metadata={"a": {1}}), "metadata.a"),
        (lambda: pay(if_version={"ada": 0}), "if_version"),
        (lambda: pay(key="k", operation_id=UUID(int=1)), "key: is no longer accepted"),
        (lambda: post(("a", "-1", "EUR")), "must have 2 to 500"),
        (lambda: post(("a", "-1", "EUR"), ("b", "1.1", "EUR")), "sum to 0.1 EUR"),
        (lambda: post(("a", "-10", "EUR"), ("b", "10", "USD")), "sum to -10 EUR"),
        (lambda: post(("a", "-1", "EUR"), ("a", "1", "EUR")), "must move money"),
        (lambda: post(("a", "0", "EUR"), ("b", "0", "EUR")), "each account's net amount is 0"),
        (lambda: open_operation("a", currency="BTC"), "decimals: is required"),
        (lambda: open_operation("a", currency="BTC", decimals=19), "decimals: must be from 0"),
        (lambda: open_operation("a", currency="JPY", floor="0.5"), "floor: has more than 0"),
        (lambda: open_operation(" a", currency="EUR"), "account: must not begin"),
        (lambda: open_operation("a", currency="EUR", floor="9" * 38), "floor: is too large"),
        (lambda: pay(if_version={str(n): 1 for n in range(501)}), "more than 500 accounts"),
        (lambda: update_operation("a"), "specify `floor`, `ceiling`"),
        (lambda: follow_up_operation("capture", UUID(int=1), amount="0"), "must be positive"),
        (lambda: follow_up_operation("void", UUID(int=1), final=False), "final: is not allowed"),
    ],
)
def test_an_invalid_request_names_its_cause(build, message):
    with pytest.raises(InvalidTransactionError, match=message):
        build()


@pytest.mark.parametrize(
    "tamper",
    [
        lambda fields: [fields[0], "ada", *fields[2:]],
        lambda fields: [*fields[:2], "open", *fields[3:]],
        lambda fields: [*fields[:4], [*fields[4], "unknown"], []],
        lambda fields: [*fields[:4], fields[4][:-1], []],
        lambda fields: [*fields[:4], ["mint", *fields[4][1:]], []],
        lambda fields: [*fields[:5], [b"signature"]],
    ],
)
def test_only_the_canonical_form_of_an_operation_is_valid(tamper):
    fields = msgspec.msgpack.decode(pay())
    check_operation(ENCODER.encode(fields))
    with pytest.raises(InvalidTransactionError):
        check_operation(ENCODER.encode(tamper(fields)))


def test_only_accepted_records_are_listed_as_records(books):
    def conditional(number):
        return conditional_record(
            transaction_id=UUID(int=number).bytes, user_id="bob", kind="k", payload=1, if_last=None
        )

    transactions = books.decide(pay(), conditional(1), conditional(2), RECORD)
    plain = encode_transaction(transaction_id=UUID(int=1).bytes, user_id="bob", kind="k", payload=1)
    assert list(records_in(transactions)) == [(0, RECORD), (2, plain)]
    assert decode_decision(transactions[3]).facts.last == UUID(int=1).bytes


def test_the_changes_of_a_block_can_be_read_without_the_rules(books):
    books.follow(books.decide(pay(hold_s=60, operation_id=UUID(int=1))))
    block = books.follow(books.decide(pay(), follow_up_operation("capture", UUID(int=1)), RECORD))
    changes = BlockChanges.of(block)
    assert (changes.accounts, changes.status_changes) == (books.accounts, books.status_changes)


def test_an_id_may_occur_only_once_in_a_block():
    with pytest.raises(InvalidBlockError, match="occurs twice"):
        unique_ids([bytes(16), bytes(16)], 2)


def test_a_follow_up_in_the_block_of_its_original_reads_no_earlier_status(books):
    hold = pay(hold_s=9)
    books.status_change = pytest.fail
    decisions = books.decide(hold, follow_up_operation("capture", hold[3:19]))
    books.follow(decisions)
    assert [None, None] == [decode_decision(raw).reason for raw in decisions]


def test_a_malformed_decision_fails_every_attempt_to_check_it(books):
    first, second = books.decide(pay("bank", "ada", "1"), pay("bank", "ada", "2"))
    block = SimpleNamespace(transactions=(first, second[:-1]), timestamp_us=0)
    check = DecisionCheck(block, books, chain_format=3)
    for _ in range(2):
        with pytest.raises(InvalidBlockError, match="transaction 1: decision: "):
            check.run()
