"""A list of operations is limited by the bytes that it reads, stores and returns."""

from uuid import UUID

import pytest
import pytest_asyncio

from bitnexus import InvalidTransactionError, NewTransfer
from bitnexus.node.books.queries import QueryService
from bitnexus.node.runtime.writes import write_budget
from bitnexus.node.runtime.writes.pipeline import Admission
from tests.node.api_fixture import problem_of
from tests.node.books_stage import pay, send_operations, served_books, statuses

pytestmark = pytest.mark.asyncio(loop_scope="module")

NAMES = [f"ada-wide-{number}" for number in range(100)]
WIDE = [
    {"account": name, "amount": "1" if at else "-99", "currency": "EUR"}
    for at, name in enumerate(NAMES)
]
ESCAPED = {"text": "\x01" * 4000}


def hold(name):
    return {"transfer": {"id": name, "postings": WIDE, "hold_s": 900}}


def extensions(name, count):
    return [{"increase": {"original": name, "hold_s": 5}}] * count


def update(name, **change):
    return {"update": {"account": name, "closed": False, **change}}


COSTLY = {
    "a wide original": extensions("ada-wide", 600),
    "a large original": [{"void": {"original": "ada-large", "amount": "1"}}] * 300,
    "the hold of an original": [{"reverse": {"original": "ada-captured", "amount": "1"}}] * 300,
    "an original in the list": [hold("ada-listed"), *extensions("ada-listed", 600)],
    "a small decoy": [
        {"transfer": pay(*NAMES[:2], "1", id="ada-wide")},
        *extensions("ada-wide", 600),
    ],
    "metadata": [{"open": {"account": NAMES[0], "currency": "EUR"}}] * 800,
    "metadata that is set last": [*[update(NAMES[1])] * 800, update(NAMES[1], metadata=ESCAPED)],
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("books")) as served:
        response = await send_operations(
            served,
            *({"open": {"account": name, "currency": "EUR", "floor": "none"}} for name in NAMES),
            update(NAMES[0], metadata=ESCAPED),
            hold("ada-wide"),
            {"transfer": pay(*NAMES[:2], "900", id="ada-large", hold_s=900, metadata="x" * 60_000)},
            {"capture": {"original": "ada-large", "id": "ada-captured"}},
        )
        assert {"accepted", "held", "posted"} == set(statuses(response))
        yield served


@pytest.mark.parametrize("case", COSTLY)
async def test_a_small_request_with_a_large_effect_is_refused(books, case):
    before = books.node.applied_index
    assert (
        "Split the list"
        in problem_of(await send_operations(books, *COSTLY[case]), 413, "too-large")["detail"]
    )
    assert before == books.node.applied_index


async def test_the_groups_and_the_parts_of_a_request_share_its_budget(books):
    response = await send_operations(
        books, groups=[extensions("ada-wide", 30)] * 20, token="ada-pay"
    )
    problem_of(response, 413, "too-large")
    response = await send_operations(
        books, hold("ada-part"), *extensions("ada-part", 600), token="ada-pay"
    )
    assert ["held"] + ["too-large"] * 600 == statuses(response)


async def test_the_budget_does_not_reveal_an_original_of_another_scope(books):
    assert {"forbidden"} == set(
        statuses(await send_operations(books, *COSTLY["a large original"], token="eve"))
    )


async def test_every_entry_point_has_the_budget(books, monkeypatch):
    monkeypatch.setattr(write_budget, "MAX_BYTES", 1_000)
    # Simple transfers cannot reach the real limit, so an unscoped batch of them is not counted.
    payments, node = [pay(*NAMES[:2], "1", if_version={NAMES[0]: 1})] * 2, books.node
    problem_of(await books.post("transfers/batch", {"transfers": payments}), 413, "too-large")
    for more in ({"atomic": True}, {"dry_run": True}):
        problem_of(
            await send_operations(books, *({"transfer": one} for one in payments), **more),
            413,
            "too-large",
        )
    with pytest.raises(InvalidTransactionError, match="Split the list"):
        await node.transfers([NewTransfer(source="a", target="b", amount=1, currency="EUR")] * 2)
    for listed in (node.batch(), node.atomic(), node.batch(dry_run=True)):
        with pytest.raises(InvalidTransactionError, match="Split the list"):
            async with listed:
                listed.void("ada-wide")


async def test_the_response_reuses_the_original_that_the_budget_has_read(books, monkeypatch):
    paid = await books.node.transfer(*NAMES[:2], "1", "EUR", memo="Rent", reference="R-1")
    looked_up, places = [], QueryService.places
    monkeypatch.setattr(
        QueryService, "places", lambda self, ids: looked_up.extend(ids) or places(self, ids)
    )
    response = await send_operations(books, {"reverse": {"original": paid.id}})
    [reversal] = response.json()["results"]
    assert "Rent" == reversal["memo"]
    assert "R-1" == reversal["reference"]
    assert 1 == looked_up.count(UUID(paid.id).bytes)


async def test_the_largest_batch_of_ordinary_captures_fits(books):
    postings = [(name, 1 if at else -3, "EUR") for at, name in enumerate(NAMES[:4])]
    held = await books.node.transfer(postings=postings, hold_s=900, metadata="x" * 4096)
    listed = books.node.batch()
    listed.capture(held.id)
    with pytest.raises(InvalidTransactionError, match=r"after 2[0-9]{3} operations"):
        await Admission(books.node, "operations", 30).check_all(listed.drafts * 3_000)
