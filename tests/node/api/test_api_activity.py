"""The latest transfers, the open holds of an account and its sampled balances."""

import random
from decimal import Decimal

import pytest

from bitnexus.node.books import account_reads, read_budget
from tests.node.access_stage import bearer
from tests.node.api_fixture import problem_of
from tests.node.books_stage import pay

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def record(books, *transfers):
    response = await books.post("transfers/batch", {"transfers": transfers})
    return [result["id"] for result in response.json()["results"]]


def ids(transfers):
    return [transfer["id"] for transfer in transfers]


@pytest.mark.parametrize("searched_bytes", [1, read_budget.SEARCHED_BYTES])
async def test_activity_lists_each_transfer_once(books, monkeypatch, searched_bytes):
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", searched_bytes)
    _, ada, shop = await books.open()
    first, declined, last = await record(books, *(pay(ada, shop, n) for n in ("1", "500", "2")))
    await books.node.record_transaction(user_id="ada", kind="note", payload=1)
    reversal = (await books.post(f"transfers/{first}/reverse", {})).json()["id"]
    found = await books.pages("activity", "transfers", limit=2)
    assert [reversal, last, declined, first] == ids(found[:4])
    assert ["posted", "posted", "declined", "reversed"] == [one["status"] for one in found[:4]]
    assert len(found) == len(set(ids(found)))
    for outcome, is_declined in (("declined", True), ("accepted", False)):
        expected = [one for one in found if (one["status"] == "declined") == is_declined]
        assert expected == await books.pages("activity", "transfers", outcome=outcome)
    page = await books.read("activity")
    assert (searched_bytes == 1) == (page["next"] is not None)


async def test_scope_hides_other_transfers_declines_and_balances(books):
    bank, ada, shop = await books.open()
    held, _, _ = await record(
        books, pay(ada, shop, "1", hold_s=600), pay(ada, shop, "500"), pay(bank, ada, "1")
    )
    (newest,) = (await books.read("activity", token="shop", limit=1))["transfers"]
    assert (held, None) == (newest["id"], newest["postings"][0]["balance"])
    assert [] == await books.pages("activity", "transfers", token="eve")
    for route in ("holds", "incoming-holds", "balances"):
        problem_of(await books.get(f"accounts/{ada}/{route}", token="shop"), 403, "forbidden")
        problem_of(await books.get(f"accounts/missing/{route}"), 404, "not-found")


async def test_holds_lists_exactly_the_open_holds(books, monkeypatch):
    _, ada, shop = await books.open()
    chance, holds = random.Random(1), []
    for _ in range(12):
        hold, _ = await record(books, pay(ada, shop, "1.5", hold_s=600), pay(ada, shop, "1"))
        holds.append(hold)
        if chance.random() < 0.5:
            ended = holds.pop(chance.randrange(len(holds)))
            await books.post(f"transfers/{ended}/{chance.choice(('capture', 'void'))}", {})
    page = await books.read(f"accounts/{ada}/holds", limit=len(holds))
    assert (holds[::-1], None) == (ids(page["transfers"]), page["next"])
    assert [] == (await books.read(f"accounts/{shop}/holds"))["transfers"]
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", 1)
    assert len((await books.read(f"accounts/{ada}/holds"))["transfers"]) <= 1
    assert holds[::-1] == ids(await books.pages(f"accounts/{ada}/holds", "transfers"))


@pytest.mark.parametrize(
    ("limit", "covered", "versions"),
    [(100, 100, range(1, 31)), (7, 100, range(5, 31, 5)), (4, 12, range(21, 31, 3))],
)
async def test_balances_are_evenly_spaced(books, monkeypatch, limit, covered, versions):
    monkeypatch.setattr(account_reads, "_STEP_PLACES", 4)
    monkeypatch.setattr(account_reads, "SAMPLED_ENTRIES", covered)
    bank, ada, _ = await books.open(deposit=None)
    await record(books, *[pay(bank, ada, "1")] * 29)
    sample = await books.read(f"accounts/{ada}/balances", limit=limit)
    assert versions.step == sample["step"]
    assert [(version, version - 1) for version in versions] == [
        (point["version"], Decimal(point["balance"])) for point in sample["balances"]
    ]


async def test_incoming_holds_reject_a_cursor_of_another_window(books):
    _, ada, shop = await books.open()
    await record(books, *[pay(ada, shop, "1", hold_s=600)] * 2)
    path = f"accounts/{shop}/incoming-holds"
    index, window, rest = (await books.read(path, limit=1))["next"].split(".", 2)
    for cursor in (f"{index}.{int(window) + 1}.{rest}", "x"):
        problem_of(await books.get(path, after=cursor), 400, "invalid-request")


@pytest.mark.parametrize("searched_bytes", [1, read_budget.SEARCHED_BYTES])
async def test_activity_of_an_account_has_all_its_declines(books, monkeypatch, searched_bytes):
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", searched_bytes)
    bank, ada, shop = await books.open()
    hold = await books.node.transfer(ada, shop, "5", "EUR", hold_s=600)
    capture = await books.node.capture(hold.id)
    operations = [
        {"transfer": pay(ada, shop, "500")},
        {"transfer": pay(shop, bank, "500")},
        {"transfer": {"sources": [shop, ada], "to": bank, "amount": "500", "currency": "EUR"}},
        {"reverse": {"original": capture.id, "amount": "6"}},
        {"reverse": {"id": f"{ada}:1", "original": f"{ada}:2"}},
        {"reverse": {"id": f"{ada}:2", "original": f"{ada}:1"}},
        {"update": {"account": ada, "closed": True}},
    ]
    results = (await books.post("operations", {"operations": operations})).json()["results"]
    assert {"declined"} == {one["status"] for one in results}
    paid, _, drawn, refund, *_ = ids(results)
    query = {"outcome": "declined", "account": ada}
    assert [refund, drawn, paid] == ids(await books.pages("activity", "transfers", **query))
    own = await books.pages("activity", "transfers", token="ada", **query)
    assert [drawn, paid] == ids(own)  # only the payee may read a declined reversal
    problem_of(await books.get("activity", token="shop", **query), 403, "forbidden")


async def test_filters_are_query_parameters(books):
    _, ada, shop = await books.open()
    details = {"metadata": {"e.mail": "a+b@shop.test"}, "memo": "Red shoes", "date": "2026-03-31"}
    wanted, _ = await record(books, pay(ada, shop, "49.90", **details), pay(ada, shop, "1"))
    for query in (
        "metadata.e.mail=a%2Bb@shop.test",
        "metadata.e.mail=a+b@shop.test",
        "memo=red+SHOES",
        "min_amount=49.9&max_amount=49.900&currency=EUR",
        "from=2026-03-31&to=2026-03-31",
    ):
        url = f"activity?under={ada}&{query}"
        response = await books.http.get(url, headers=bearer(books.tokens["ada"]))
        assert [wanted] == ids(response.json()["transfers"]), query


@pytest.mark.parametrize(
    ("name", "value"),
    [("metadata", "1"), ("metadata[a]", "1"), ("min_amount", "1e3"), ("max_amount", "")],
)
async def test_a_malformed_filter_is_never_ignored(books, name, value):
    problem = problem_of(await books.get("activity", **{name: value}), 400, "invalid-request")
    assert problem["detail"].startswith(f"query.{name}: ")
