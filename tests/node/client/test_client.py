"""Each call of the Python client, against the real HTTP API."""

import uuid
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path

import pytest

from bitnexus import Ledger, UsageError
from bitnexus.consensus.block import InvalidTransactionError, encode_transaction
from bitnexus.node.client.errors import NotFoundError, RejectedError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.shapes import NewTransaction
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode
from tests.node.scripted_node import record

USERS = [
    "alice/bob",
    "a b",
    "a+b",
    "100%",
    "%41",
    "?limit=1",
    "#1",
    "a&b=c",
    "..",
    ".",
    "\N{SNOWMAN}\N{GRINNING FACE}",
    "\N{LATIN SMALL LETTER E WITH ACUTE}",
    "e\N{COMBINING ACUTE ACCENT}",
    "<script>alert(1)</script>",
    " ",
    "a\r\nx: y",
    "u" * 256,
]


@pytest.mark.asyncio
async def test_a_transaction_is_recorded_and_read(stage):
    async with LedgerClient([stage.server.url]) as client:
        receipt = await record(client)
        assert (1, 0) == (receipt.index, receipt.position)
        assert 7 == uuid.UUID(receipt.id).version
        found = await client.receipt(uuid.UUID(receipt.id))
        assert ("committed", receipt) == (found.status, found.receipt)
        page = await client.history_page("alice", limit=5)
        assert [{"amount": 5}] == [item.payload for item in page.transactions]
        block = await client.block("latest")
        assert block == await client.block(1)
        assert receipt.block_hash == block.hash
        blocks = await client.blocks(first=1, limit=1)
        assert ([1], 1) == ([one.index for one in blocks.blocks], blocks.last_index)
        assert [0, 1] == [one.index for one in (await client.blocks()).blocks]
        assert "node1" == (await client.cluster()).leader


@pytest.mark.asyncio
async def test_any_user_is_found(stage):
    """Slashes, dots, percent signs and non-Latin letters reach the node unchanged."""
    async with LedgerClient([stage.server.url]) as client:
        for number, user in enumerate(USERS):
            # Some of these names were valid only in earlier releases.
            raw = encode_transaction(
                transaction_id=bytes([number]) * 16, user_id=user, kind="k", payload=user
            )
            stage.node.seal([raw])
            page = await client.history_page(user)
            assert [user] == [item.payload for item in page.transactions]


@pytest.mark.asyncio
async def test_permanent_refusal_is_not_retried(stage):
    """A reserved kind, a bad parameter and a missing block each raise their own error."""
    async with LedgerClient([stage.server.url]) as client:
        with pytest.raises(RejectedError, match=r"\$\.kind") as caught:
            await record(client, kind="genesis")
        assert "$.kind" == caught.value.problem.errors[0].path
        with pytest.raises(RejectedError, match="limit"):
            await client.history_page("alice", limit=0)
        with pytest.raises(NotFoundError, match="ends at 0"):
            await client.block(7)
    assert [] == stage.node.submits


@pytest.mark.parametrize("payload", [float("nan"), {1: "x"}, (1,), 2**64, {"a": "\0"}])
@pytest.mark.asyncio
async def test_value_that_json_would_alter_is_never_sent(stage, payload):
    """JSON would silently turn NaN into null, an int key into text and a tuple into a list."""
    async with LedgerClient([stage.server.url]) as client:
        with pytest.raises(InvalidTransactionError):
            await record(client, payload=payload)
        with pytest.raises(InvalidTransactionError):
            await client.record_transactions(
                [NewTransaction(user_id="a", kind="k", payload=payload)]
            )
    assert [] == stage.node.submits


@pytest.mark.asyncio
async def test_a_batch_may_be_rejected_as_a_whole(stage):
    """Nothing is recorded, and the error names the invalid transaction."""
    new = [NewTransaction(user_id="a", kind=kind, payload=1) for kind in ("k", "genesis")]
    async with LedgerClient([stage.server.url]) as client:
        with pytest.raises(RejectedError, match=r"\$\.transactions\[1\]\.kind"):
            await client.record_transactions(new)
    assert [] == stage.node.submits


@pytest.mark.asyncio
async def test_an_empty_batch_sends_no_request(stage):
    async with LedgerClient([stage.server.url]) as client:
        assert [] == await client.record_transactions([])
    assert [] == stage.node.submits


@pytest.mark.parametrize(
    "urls",
    [
        "",
        [],
        ["127.0.0.1:8001"],
        ["ftp://x"],
        ["http://"],
        ["http://x:y"],
        ["http://x/?a=1"],
        ["http://x y"],
        ["http://x\r\ny: z"],
        ["http://[::1"],
        ["http://127.0.0.1:1", "tcp://127.0.0.1:1"],
    ],
)
def test_bad_urls_are_refused_at_once(urls):
    with pytest.raises(UsageError, match="URL"):
        LedgerClient(urls)


DAY = date(2023, 11, 14)
"""The day on which the in-memory node seals its blocks, one per second."""


@pytest.fixture
def ledger():
    node = FakeNode()
    with serving(node) as (url,), Ledger(url) as ledger:
        for number in range(1, 6):
            kind = "refund" if number == 2 else "payment"
            ledger.record_transaction(user_id="ada", kind=kind, payload={"amount": f"{number}.10"})
        yield ledger


def amounts(rows):
    return [row.payload["amount"] for row in rows]


def test_history_of_a_period_and_kind(ledger):
    third = datetime(2023, 11, 14, 22, 13, 23, tzinfo=UTC)
    elsewhere = third.astimezone(timezone(timedelta(hours=5)))
    assert ["5.10", "4.10", "3.10"] == amounts(ledger.transactions("ada", since=elsewhere))
    assert ["3.10", "1.10"] == amounts(ledger.transactions("ada", until=third, kind="payment"))
    assert 5 == len(list(ledger.transactions("ada", since=DAY, until=DAY, page_size=2)))
    assert [] == list(ledger.transactions("ada", since="2023-11-15"))
    assert ["2.10"] == amounts(ledger.history_page("ada", kind="refund").transactions)


def test_invalid_date_is_named(ledger):
    with pytest.raises(UsageError, match="time zone"):
        list(ledger.transactions("ada", since=datetime(2023, 11, 14)))  # noqa: DTZ001 - the error under test
    with pytest.raises(UsageError, match="not a date"):
        ledger.totals("ada", until=20231114)
    with pytest.raises(RejectedError, match=r"query\.from"):
        ledger.totals("ada", since="yesterday")
    with pytest.raises(UsageError, match="years 1 to 9999"):
        ledger.totals("ada", until=datetime.max.replace(tzinfo=timezone(timedelta(hours=-5))))


def test_filter_that_is_not_a_string_is_refused(ledger):
    """The text "None" would match no name and silently give a wrong result."""
    with pytest.raises(UsageError, match="prefix must be a string, not None"):
        list(ledger.users(None))
    with pytest.raises(UsageError, match="kind must be a string, not 3"):
        ledger.totals("ada", kind=3)


def test_a_url_that_is_not_a_string_is_a_usage_error():
    with pytest.raises(UsageError, match="a URL must be a str"):
        Ledger([Path("node1")])


def test_decimals_are_in_the_sums_however_python_writes_them(ledger):
    for text in ("1E+3", "0E-8", "1E-7"):
        ledger.record_transaction(user_id="bob", kind="fee", payload={"amount": Decimal(text)})
    totals = ledger.totals("bob")
    assert ("1000.00000010", 0) == (totals.totals[0].amount, totals.without_amount)


def test_totals_of_any_length_are_whole(ledger, monkeypatch):
    monkeypatch.setattr("bitnexus.node.client.ledger._ADDED_AT_ONCE", 100)
    new = NewTransaction(user_id="ada", kind="payment", payload={"amount": "0.01"})
    ledger.record_transactions([new] * 250)
    totals = ledger.totals("ada", since=DAY)
    assert [("payment", "15.90", 254), ("refund", "2.10", 1)] == [
        (one.kind, one.amount, one.transactions) for one in totals.totals
    ]
    assert (0, None, 6) == (totals.without_amount, totals.next, totals.read_index)
    assert "2.10" == ledger.totals("ada", kind="refund").totals[0].amount
