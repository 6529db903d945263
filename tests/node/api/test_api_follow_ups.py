"""What a capture, void, expiry or reversal shows of its original, and searches by reference."""

import asyncio
import json
from decimal import Decimal
from pathlib import Path
from uuid import uuid4

import msgspec
import pytest

from bitnexus.node.api.messages.serializers import verifiable_block
from bitnexus.node.books import decision_reads, read_budget
from bitnexus.node.protocol.input.account_requests import NewTransfer
from bitnexus.node.protocol.shapes import BlockDetail
from bitnexus.storage.errors import DamagedBlockError, DamagedStoreError, IndexMismatchError
from tests.node.access_stage import bearer
from tests.node.api_fixture import problem_of

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def streamed(books, first, count, *, token="admin", **query):  # noqa: S107 - a name
    """Return the first `count` transfers of an event stream."""
    transfers, query = [], {"from": first, **query}
    headers = bearer(books.tokens[token])
    async with books.http.stream("GET", "events", params=query, headers=headers) as response:
        async for line in response.aiter_lines():
            if line.startswith("data: "):
                transfers += json.loads(line.removeprefix("data: ")).get("transfers", [])
            if len(transfers) >= count:
                break
    return transfers


def texts(items):
    return [(item["kind"], item["memo"], item["reference"]) for item in items]


def released(transfer):
    return [(one["account"], one["amount"], one["currency"]) for one in transfer["released"]]


async def test_follow_ups_show_the_texts_of_their_original_in_every_read(books):
    _, ada, shop = await books.open()
    node, order = books.node, str(uuid4())
    details = {"memo": "Tea", "reference": order}
    first = await node.transfer(ada, shop, "50", "EUR", hold_s=600, **details)
    capture = (await books.post(f"transfers/{first.id}/capture", {"amount": "20"})).json()
    reversal = await node.reverse(capture["id"])
    await node.void((await node.transfer(ada, shop, "5", "EUR", hold_s=600, **details)).id)
    await node.transfer(ada, shop, "7", "EUR", hold_s=1, **details)
    kinds = ["hold", "capture", "reverse", "hold", "void", "hold", "expire"]
    expected = [(kind, "Tea", order) for kind in kinds]

    for options in ({}, {"user_prefix": ada}, {"user_prefix": shop, "token": "shop"}):
        events = await asyncio.wait_for(streamed(books, first.index, 7, **options), 30)
        assert expected == texts(events)
        assert [[(ada, amount, "EUR")] for amount in ("30.00", "5.00", "7.00")] == [
            released(one) for one in events if "released" in one
        ]
        assert [[], []] == [events[4]["postings"], events[6]["postings"]]
    assert expected[1:2] == texts([capture])
    assert ("Tea", order) == (reversal.memo, reversal.reference)
    assert expected == texts([await books.read(f"transfers/{one['id']}") for one in events])
    assert expected == texts((await books.read("activity", limit=7))["transfers"])[::-1]
    for limit in (1, 2, 100):
        found = await books.pages("transfers", "transfers", reference=order, limit=limit)
        assert expected == texts(found)
    assert kinds == [one.kind async for one in node.find_transfers(order)]
    for by in ("date", "time"):
        assert expected == texts((await books.read(f"accounts/{ada}/statement", by=by))["rows"])[1:]
        entries = await books.read(f"accounts/{shop}/entries", by=by, order="asc", token="shop")
        assert expected[1:3] == texts(entries["entries"])[1:]


async def test_own_texts_take_precedence_and_a_decline_inherits_nothing(books):
    _, ada, shop = await books.open()
    node, order, invoice = books.node, str(uuid4()), str(uuid4())
    hold = await node.transfer(ada, shop, "5", "EUR", hold_s=600, memo="Tea", reference=order)
    capture = await node.capture(hold.id, reference=invoice)
    await node.reverse(capture.id, memo="Refund")
    declined = (await books.post(f"transfers/{hold.id}/void")).json()
    paid = await node.transfer(ada, shop, "1", "EUR", reference=order)
    await node.reverse(paid.id, reference=order)

    found = await books.pages("transfers", "transfers", reference=invoice)
    assert [("capture", "Tea", invoice), ("reverse", "Refund", invoice)] == texts(found)
    found = await books.pages("transfers", "transfers", reference=order)
    assert ["hold", "transfer", "reverse"] == [one["kind"] for one in found]
    assert [("void", None, None)] == texts([await books.read(f"transfers/{declined['id']}")])
    assert [] == capture.released


async def test_a_void_releases_the_net_debit_of_each_account(books):
    bank, ada, shop = await books.open()
    lines = [(ada, "-9"), (bank, "-3"), (ada, "2"), (shop, "10")]
    hold = await books.node.transfer(postings=[(*line, "EUR") for line in lines], hold_s=600)
    void = await books.node.void(hold.id)
    assert [(ada, Decimal(7)), (bank, Decimal(3))] == [(p.account, p.amount) for p in void.released]


async def test_a_block_shows_follow_ups_as_recorded_so_that_it_can_be_verified(books):
    _, ada, shop = await books.open()
    hold = await books.node.transfer(ada, shop, "5", "EUR", hold_s=600, reference="recorded")
    void = await books.node.void(hold.id)
    served = (await books.get(f"blocks/{void.index}")).content
    block = await books.node.block(void.index)
    assert verifiable_block(block) == msgspec.json.decode(served, type=BlockDetail)


async def test_a_scoped_search_reads_a_bounded_number_of_foreign_transfers(books, monkeypatch):
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", 30_000)
    bank, ada, shop = await books.open()
    foreign = NewTransfer(source=bank, target=ada, amount="1", currency="EUR", reference="a b")
    await books.node.transfers([foreign] * 500)
    own = await books.node.transfer(bank, shop, "1", "EUR", reference="a+b")
    queries, reads = books.node.books._queries, []
    rows_at = queries.rows_at
    monkeypatch.setattr(
        queries, "rows_at", lambda places, *_: reads.extend(places) or rows_at(places)
    )

    found, after = [], ""
    while after is not None:
        reads.clear()
        url = f"transfers?reference=a+b{after and '&after='}{after}"
        page = (await books.http.get(url, headers=bearer(books.tokens["shop"]))).json()
        assert len(reads) <= 2 * decision_reads.STEP_ROWS
        found, after = found + page["transfers"], page["next"]
    assert [own.id] == [one["id"] for one in found]


async def test_a_search_rejects_the_cursor_of_another_reference(books):
    bank, ada, _ = await books.open()
    await books.node.reverse((await books.node.transfer(bank, ada, "1", "EUR", reference="c")).id)
    after = (await books.read("transfers", reference="c", limit=1))["next"]
    for query in ({"reference": "d", "after": after}, {"reference": "c", "after": f"{after}9"}):
        problem_of(await books.get("transfers", **query), 400, "invalid-request")


@pytest.mark.parametrize("read", ["with_original", "account"])
async def test_a_failed_read_after_the_commit_is_not_reported_as_a_refusal(
    books, monkeypatch, read
):
    _, ada, shop = await books.open()
    paid, operation_id = await books.node.transfer(ada, shop, "1", "EUR"), str(uuid4())
    path, body = {
        "with_original": (f"transfers/{paid.id}/reverse", {}),
        "account": ("accounts", {"account": operation_id, "currency": "EUR"}),
    }[read]

    async def damaged(*_):
        raise DamagedBlockError(1, "checksum mismatch")

    with monkeypatch.context() as patch:
        patch.setattr(books.node.books, read, damaged)
        patch.setattr(books.node, "receipts_at_hand", lambda ids: [None] * len(ids))
        problem = (await books.post(path, {"id": operation_id, **body})).json()
    assert ("urn:bitnexus:problem:unknown", operation_id) == (problem["type"], problem.get("id"))
    assert "committed" == (await books.read(f"receipts/{operation_id}"))["status"]
    assert 201 == (await books.post(path, {"id": operation_id, **body})).status_code


@pytest.mark.parametrize(
    "error", [IndexMismatchError("planted"), DamagedStoreError(Path("chain"), "planted")]
)
async def test_a_failed_explanation_does_not_hide_a_recorded_operation(books, monkeypatch, error):
    """The type `unavailable` would mean that nothing was recorded."""
    _, ada, shop = await books.open()
    paid = await books.node.transfer(ada, shop, "1", "EUR")
    reversal = await books.node.reverse(paid.id)
    terms = {"from": ada, "to": shop, "amount": "2", "currency": "EUR"}
    transfers = [{"id": str(one), **terms} for one in (uuid4(), paid.id)]

    async def damaged(*_):
        raise error

    monkeypatch.setattr(books.node.books.decisions, "recorded", damaged)
    response = await books.post("transfers/batch", {"transfers": transfers})
    assert response.json()["type"].endswith("partial-batch"), response.text
    assert "already recorded with different content" in response.text
    response = await books.post(f"transfers/{reversal.id}/reverse", {"id": str(uuid4())})
    assert response.json()["reason"] == "not_reversible"
