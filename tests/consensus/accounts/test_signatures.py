"""Signatures bind the cluster and every byte of the content, and have one encoding."""

from random import Random

import msgspec
import pytest

from bitnexus.consensus.accounts.operations import Signature, check_operation
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.accounts.signatures import (
    content_of,
    maybe_signed,
    signatures_of,
    verify_signatures,
    with_signatures,
)
from bitnexus.consensus.block import encode_transaction
from bitnexus.consensus.payload import ENCODER, InvalidTransactionError
from bitnexus.node.protocol.input.operations import (
    conditional_record,
    open_operation,
    postings_of,
    simple_postings,
    update_operation,
)
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.signers import key_of, signed
from tests.support.former_ids import transfer_operation

CLUSTER = bytes(32)
FIELDS = {"transaction_id": bytes(16), "user_id": "ada", "kind": "note", "payload": {"n": 1}}
UNSIGNED = {
    "record": encode_transaction(**FIELDS),
    "condition": conditional_record(**FIELDS, if_last=None),
    "open": open_operation("ada", currency="EUR", keys=[key_of("a")], key="k"),
    "transfer": transfer_operation(simple_postings("ada", "bob", "1", "EUR"), key="k"),
}
each_kind = pytest.mark.parametrize("raw", UNSIGNED.values(), ids=UNSIGNED)


@each_kind
def test_signatures_merge_in_any_order_and_leave_the_content(raw):
    both = signed(signed(raw, "a"), "b", "a")
    assert both == signed(raw, "b", "a")
    (decision,) = MemoryBooks().decide(both)
    assert content_of(both) == content_of(decision) == with_signatures(raw, ()) == raw
    assert {one.key for one in signatures_of(decision)} == {key_of("a"), key_of("b")}
    assert verify_signatures(CLUSTER, both) == 2
    assert maybe_signed([raw, both, decision]) == [both, both]


@each_kind
def test_no_changed_bit_and_no_other_cluster_keeps_a_signature_valid(raw):
    original = signed(raw, "a")
    with pytest.raises(InvalidTransactionError, match=f"key {key_of('a').hex()} is not valid"):
        verify_signatures(bytes(31) + b"\x01", original)
    random = Random(1)
    for at in range(len(original)):
        changed = bytearray(original)
        changed[at] ^= 1 << random.randrange(8)
        with pytest.raises(InvalidTransactionError):
            check_signed(bytes(changed))


def check_signed(raw):
    check_operation(raw)
    for operation in maybe_signed([raw]):
        verify_signatures(CLUSTER, operation)


def test_a_signature_of_a_record_does_not_fit_its_conditional_form():
    signatures = signatures_of(signed(UNSIGNED["record"], "a"))
    with pytest.raises(InvalidTransactionError, match="is not valid"):
        check_signed(with_signatures(UNSIGNED["condition"], signatures))


def test_a_key_of_small_order_signs_nothing():
    identity = b"\x01" + bytes(31)
    with pytest.raises(InvalidTransactionError, match="is not valid"):
        check_signed(
            with_signatures(UNSIGNED["record"], [Signature(identity, identity + bytes(32))])
        )


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda both: both[:1] * 2, "each key once"),
        (lambda both: both[::-1], "in order"),
        (lambda _: [], "must have four fields"),
        (lambda _: [[bytes([one]) * 32, bytes(64)] for one in range(33)], "the limit is 32"),
        (lambda _: [[bytes(32), bytes(63)]], "length"),
    ],
)
def test_a_list_of_signatures_has_one_valid_form(change, cause):
    *fields, signatures = msgspec.msgpack.decode(signed(UNSIGNED["record"], "a", "b"))
    with pytest.raises(InvalidTransactionError, match=cause):
        check_operation(ENCODER.encode([*fields, change(signatures)]))


@pytest.mark.parametrize(
    ("signers", "cause"),
    [
        (None, "canonical"),
        ([0, []], "threshold"),
        ([0, [bytes(32)]], "threshold"),
        ([2, [bytes(32), bytes(32)]], "each key once"),
        ([1, [bytes([one]) * 32 for one in range(11)]], "the limit is 10"),
    ],
)
def test_an_opening_has_one_valid_form_of_its_keys(signers, cause):
    fields = msgspec.msgpack.decode(UNSIGNED["open"])
    fields[4][-1] = signers
    with pytest.raises(InvalidTransactionError, match=cause):
        check_operation(ENCODER.encode(fields))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"threshold": 1}, "threshold: needs `keys`"),
        ({"keys": [key_of("a")], "threshold": 2}, r"threshold: must be from 1 to .* \(1\), not 2"),
        ({"keys": [key_of("a"), key_of("b")]}, "threshold: is required .* of the 2 keys"),
        ({"keys": [], "threshold": 1}, "threshold: must be from 1"),
        ({"keys": key_of("a").hex()}, "keys: must be a list"),
        ({"keys": [key_of("a"), key_of("a").hex().upper()]}, "keys: lists a key twice"),
        ({"keys": ["xyz"]}, r"keys\[0\]: must be a public key of 64 hex digits"),
        ({"keys": [key_of("a"), bytes(32)]}, r"keys\[1\]: is not an Ed25519 public key"),
    ],
)
def test_bad_keys_are_rejected_with_their_cause(options, message):
    with pytest.raises(InvalidTransactionError, match=message):
        update_operation("ada", **options)


def test_the_largest_decision_fits_next_to_the_records_of_a_block():
    books, keys = MemoryBooks(), [key_of(str(number)) for number in range(10)]
    names = [f"{number:0>55}" for number in range(500)]
    floor, amount = "-" + "9" * 36, "9" * 35
    openings = [
        open_operation(one, currency="E" * 16, decimals=2, floor=floor, keys=keys) for one in names
    ]
    books.follow(books.decide(*openings))
    lines = [(name, "-" * (at % 2) + amount, "E" * 16) for at, name in enumerate(names)]
    transfer = signed(transfer_operation(postings_of(lines), metadata="m" * 8_000), "0")
    records = [
        encode_transaction(
            **FIELDS | {"transaction_id": bytes([one]) * 16, "payload": "p" * 10_000}
        )
        for one in range(100)
    ]
    assert decode_decision(books.decide(transfer, *records)[-1]).reason is None
