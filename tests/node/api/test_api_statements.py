"""Statements over HTTP."""

import asyncio
import datetime as dt
import random
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from bitnexus.node.books import booking_dates
from bitnexus.node.protocol.input.account_requests import NewTransfer
from bitnexus.node.protocol.input.times import parse_moment
from tests.node.api_fixture import problem_of

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def deposit(books, bank, account, lines):
    await books.node.transfers(
        [
            NewTransfer(source=bank, target=account, amount=str(amount), currency="EUR", date=day)
            for day, amount in lines
        ]
    )


@pytest.mark.parametrize("cached_bytes", [0, 1 << 20])
async def test_pages_describe_one_block_in_booking_date_order(books, monkeypatch, cached_bytes):
    monkeypatch.setattr(booking_dates, "CACHED_BYTES", cached_bytes)
    bank, ada, _ = await books.open(deposit=None)
    chance = random.Random(2)
    lines = [(f"2020-01-{chance.randint(10, 19)}", chance.randint(1, 10**19)) for _ in range(150)]
    await deposit(books, bank, ada, lines)
    opening = balance = sum(amount for day, amount in lines if day < "2020-01-12")
    expected = []
    for day, amount in sorted(lines, key=lambda line: line[0]):
        if "2020-01-12" <= day <= "2020-01-17":
            balance += amount
            expected.append((day, f"{amount}.00", f"{balance}.00"))
    query = {"from": "2020-01-12", "to": "2020-01-17", "limit": 17}
    query["at_index"] = books.node.applied_index
    for order, step in (("asc", 1), ("desc", -1)):
        rows, after = [], {}
        while after.get("after", "") is not None:
            page = await books.read(f"accounts/{ada}/statement", order=order, **query, **after)
            assert f"{opening}.00" == page["opening_balance"]
            assert f"{balance}.00" == page["closing_balance"]
            rows, after = rows + page["rows"], {"after": page["next"]}
            await deposit(books, bank, ada, [("2020-01-01", 1), ("2020-01-14", 1)])
            for name in (ada, bank):  # extends the cached order, and may evict it
                await books.read(f"accounts/{name}/statement", limit=1)
        assert expected[::step] == [(row["date"], row["amount"], row["balance"]) for row in rows]
    assert ("date", "UTC") == (page["by"], page["time_zone"])


async def test_a_whole_statement_reads_each_entry_at_most_twice(books, monkeypatch):
    bank, ada, _ = await books.open(deposit=None)
    await deposit(books, bank, ada, [(f"2020-01-{10 + n % 9}", 1) for n in range(600)])
    queries, reads = books.node.books._queries, []
    rows_at = queries.rows_at
    monkeypatch.setattr(
        queries, "rows_at", lambda places, *_: reads.extend(places) or rows_at(places)
    )
    assert 600 == len(await books.pages(f"accounts/{ada}/statement", "rows", limit=50))
    assert len(reads) < 1300
    pages = await asyncio.gather(*(books.read(f"accounts/{bank}/statement") for _ in range(2)))
    assert ["-100.00"] * 2 == [page["rows"][-1]["balance"] for page in pages]


async def test_holds_and_reversals_are_marked_as_of_the_pinned_block(books):
    _, ada, shop = await books.open()
    node, path = books.node, f"accounts/{ada}/statement"
    paid = await node.transfer(ada, shop, "10", "EUR", memo="Tea", reference="r-1")
    holds = [await node.transfer(ada, shop, "5", "EUR", hold_s=600) for _ in range(3)]
    before = await books.read(path)
    reversal = await node.reverse(paid.id)
    await node.capture(holds[0].id, amount="4")
    await node.void(holds[1].id)
    assert before == await books.read(path, at_index=before["read_index"])
    for by in ("date", "time"):
        page = await books.read(path, by=by)
        assert [
            ("transfer", "posted", "100.00", "0.00"),
            ("transfer", "reversed", "90.00", "0.00"),
            ("hold", "captured", "90.00", "5.00"),
            ("hold", "voided", "90.00", "10.00"),
            ("hold", "held", "90.00", "15.00"),
            ("reverse", "posted", "100.00", "15.00"),
            ("capture", "posted", "96.00", "10.00"),
            ("void", "voided", "96.00", "5.00"),
        ] == [(row["kind"], row["status"], row["balance"], row["held"]) for row in page["rows"]]
        amounts = [page[name] for name in ("opening_balance", "closing_balance", "closing_held")]
        assert ["0.00", "96.00", "5.00"] == amounts
    row = page["rows"][1]
    assert ([shop], "Tea", "r-1") == (row["counterparties"], row["memo"], row["reference"])
    assert reversal.id == row["ended_by"]


@pytest.mark.parametrize("zone", ["Pacific/Kiritimati", "Pacific/Pago_Pago"])
async def test_a_day_of_recording_time_is_in_the_time_zone(books, zone):
    _, ada, _ = await books.open()
    path = f"accounts/{ada}/statement"
    (row,) = (await books.read(path, time_zone=zone))["rows"]
    local = dt.datetime.fromisoformat(row["timestamp"]).astimezone(ZoneInfo(zone))
    assert local.isoformat(timespec="seconds") == row["recorded"]
    for days, expected in ((-1, (0, 0, 0)), (0, (0, 1, 100)), (1, (100, 0, 100))):
        day = (local.date() + dt.timedelta(days)).isoformat()
        page = await books.read(path, by="time", time_zone=zone, **{"from": day, "to": day})
        opening, closing = Decimal(page["opening_balance"]), Decimal(page["closing_balance"])
        assert expected == (opening, len(page["rows"]), closing)
        assert ("time", zone) == (page["by"], page["time_zone"])
    for by in ("date", "time"):
        ever = {"from": "0001-01-01", "to": "9999-12-31"}
        assert [row] == (await books.read(path, by=by, time_zone=zone, **ever))["rows"]


async def test_a_day_with_a_clock_change_has_23_hours():
    day = parse_moment("2026-03-08", zone=ZoneInfo("America/New_York"))
    assert 23 * 3600 * 10**6 == day.end_us - day.first_us


async def test_invalid_and_forbidden_requests(books):
    _, ada, _ = await books.open()
    path = f"accounts/{ada}/statement"
    assert 200 == (await books.get(path, token="ada")).status_code
    problem_of(await books.get(path, token="shop"), 403, "forbidden")
    problem_of(await books.get("accounts/missing/statement"), 404, "not-found")
    zones = [{"time_zone": name} for name in ("", "Mars", "Europe", "../x", "a\0", "x" * 999)]
    for query in (*zones, {"after": "x"}, {"from": "2020-01-01T00:00:00Z", "by": "date"}):
        problem_of(await books.get(path, **query), 400, "invalid-request")


async def test_a_hold_that_ends_before_its_booking_date_is_held_on_no_day(books):
    bank, ada, shop = await books.open(deposit=None)
    await deposit(books, bank, ada, [("2020-01-01", 100)])
    hold = await books.node.transfer(ada, shop, "60", "EUR", hold_s=600, date="2020-01-09")
    await books.node.capture(hold.id, amount="10", date="2020-01-05")
    rows = (await books.read(f"accounts/{ada}/statement"))["rows"]
    assert [("2020-01-05", "90.00", "0.00"), ("2020-01-09", "90.00", "0.00")] == [
        (row["date"], row["balance"], row["held"]) for row in rows[1:]
    ]
    account = await books.read(f"accounts/{ada}", by="date", at="2020-01-06")
    assert ["90.00", "0.00", "90.00"] == [account[one] for one in ("balance", "held", "available")]
    before = await books.read(f"accounts/{ada}", by="date", at="2020-01-09", at_index=hold.index)
    assert "60.00" == before["held"]
