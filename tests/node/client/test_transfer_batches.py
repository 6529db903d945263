"""The fast path of `transfers()` sends what the general path sends, and accepts nothing more."""

import datetime as dt
import itertools
from decimal import Decimal
from uuid import UUID

import msgspec
import pytest
from msgspec.structs import replace

from bitnexus import NewTransfer
from bitnexus.consensus.accounts.operations import MAX_BATCH_BYTES, MAX_HOLD_S
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.client.calls.transfer_batches import plain_batch
from bitnexus.node.protocol.input.account_requests import (
    NewPosting,
    NewTransferBatch,
    encode_transfer,
)

SIMPLE = NewTransfer(source="ada", target="shop", amount="1.50", currency="EUR")
SPLIT = NewTransfer(
    postings=[
        ("shop", Decimal("2.0"), "EUR"),
        NewPosting(account="zoe", amount="-1", currency="EUR"),
        ["ada", -1, "EUR"],
    ]
)
TEXTS = ["", "é\n", "a\0", "\ud800", "x" * 256, "x" * 5000, 7, b"x", None]
VALUES = {
    "id": [*TEXTS, UUID(int=7), UUID(int=7).hex, bytes(16), "e\u0301"],
    **dict.fromkeys(["key", "memo", "reference", "target"], TEXTS),
    "source": [*TEXTS, "shop", ["bob"], ["bob", "eve"]],
    "amount": ["0", "-1", "+01.10", "1e3", 1.5, 3, True, Decimal("1E+3"), "9" * 39, None],
    "currency": ["eur", "BTC", 1, None],
    "date": [
        "2026-02-28",
        "2026-02-30",
        "20260228",
        "",
        dt.date(2026, 1, 2),
        dt.datetime.now(dt.UTC),
    ],
    "hold_s": [0, 1, MAX_HOLD_S, MAX_HOLD_S + 1, True, "1"],
    "metadata": [{"a": Decimal("1E+3")}, [0.1], 0, float("nan"), {1: 2}, b"x", "x" * 70_000],
    "postings": [[], [("a", "-1", "EUR"), ("b", "2", "EUR")], 5],
    "if_version": [{"ada": 0}],
    "up_to": ["all"],
    "valid_until": ["never"],
}
CHANGES = [{name: value} for name, values in VALUES.items() for value in values]


@pytest.mark.parametrize("base", [SIMPLE, SPLIT], ids=["simple", "split"])
def test_a_node_builds_the_same_bytes_from_the_body(base):
    taken = 0
    for one, other in itertools.combinations([{}, *CHANGES], 2):
        new = replace(base, **(one | other))
        if (plain := plain_batch([new])) is None:
            continue
        body, (identifier,) = plain
        if new.id is None and new.key is None:
            new = replace(new, id=identifier)
        (sent,) = msgspec.json.decode(body, type=NewTransferBatch).transfers
        raw = encode_transfer(new)
        assert raw == encode_transfer(sent)
        assert UUID(identifier).bytes == transaction_id(raw)
        taken += 1
    assert taken > 100


def test_a_text_id_is_sent_as_text():
    """A scoped token must send the text."""
    body, _ = plain_batch([replace(SIMPLE, id="ada:order-17")])
    assert b'"id":"ada:order-17"' in body


def test_a_batch_beyond_a_limit_takes_the_general_path():
    large = replace(SIMPLE, metadata="x" * 1000)
    assert plain_batch([SIMPLE] * 2000) is not None
    assert plain_batch([SIMPLE] * 2001) is None
    assert plain_batch([large] * (MAX_BATCH_BYTES // len(encode_transfer(large)) + 1)) is None
    with pytest.raises(InvalidTransactionError):
        encode_transfer(huge := replace(SIMPLE, metadata="x" * 70_000))
    assert plain_batch([huge]) is None
