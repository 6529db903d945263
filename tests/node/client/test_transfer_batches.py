"""A node rebuilds the same canonical bytes from the body that `transfers()` sends."""

import datetime as dt
import itertools
from decimal import Decimal
from uuid import UUID

import msgspec
import pytest
from msgspec.structs import replace

from bitnexus import NewTransfer
from bitnexus.consensus.accounts.operations import MAX_HOLD_S
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.client.calls.write_requests import transfers_body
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
CREDIT_FIRST = NewTransfer(postings=[("shop", "2", "EUR"), ("ada", "-2", "EUR")])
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


@pytest.mark.parametrize(
    "base", [SIMPLE, SPLIT, CREDIT_FIRST], ids=["simple", "split", "credit first"]
)
def test_a_node_builds_the_same_bytes_from_the_body(base):
    taken = 0
    for one, other in itertools.combinations([{}, *CHANGES], 2):
        new = replace(base, **(one | other))
        try:
            raw = encode_transfer(new)
        except InvalidTransactionError:
            continue
        body = transfers_body([raw], [str(UUID(bytes=transaction_id(raw)))])
        (sent,) = msgspec.json.decode(body, type=NewTransferBatch).transfers
        assert raw == encode_transfer(sent)
        taken += 1
    assert taken > 100
