"""What reads return after the operations of chain format 3."""

from collections import defaultdict
from contextlib import aclosing, suppress
from datetime import datetime, timedelta
from random import Random

import msgspec
import pytest
import pytest_asyncio

from bitnexus import DeclinedError, GroupPlace, NotFoundError
from bitnexus.cluster.offline.audit import ChainAuditor, check_served_block
from bitnexus.node.api.messages.serializers import verifiable_block
from bitnexus.node.books import read_budget
from bitnexus.node.protocol.account_types import Transfer, encode_exact
from bitnexus.node.protocol.input.identifiers import id_to_uuid
from tests.node.payment_books import blocks_of, node_of, opened_ledger, payment_ledger

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def ledger():
    async with await payment_ledger() as ledger:
        yield ledger


def amounts(postings):
    return {one.account: f"{one.amount:f}" for one in postings}


def uuids(*texts):
    return [str(id_to_uuid(text)) for text in texts]


async def ids(transfers):
    return [one.id async for one in transfers]


@pytest.mark.parametrize(
    ("name", "status", "remaining", "ended_by"),
    [
        ("order", "posted", {"ada:voucher": "-5.00", "shop": "5.00"}, None),
        (
            "night-1",
            "posted",
            {"ada:voucher": "-5.00", "ada:wallet": "-32.00", "shop": "37.00"},
            None,
        ),
        ("open", "held", {"ada:wallet": "-25.00", "shop": "25.00"}, None),
        ("twice", "posted", {"bank": "-5.00", "fees": "5.00"}, None),
        ("stay", "captured", {}, "checkout"),
        ("minibar", "held", {}, None),
        ("refund", "posted", {}, None),
        ("less", "voided", {}, None),
        ("nothing", "posted", {}, None),
        ("dry", "declined", {}, None),
    ],
)
async def test_a_transfer_has_its_current_remainder(ledger, name, status, remaining, ended_by):
    found = await ledger.get_transfer(name)
    assert (status, remaining) == (found.status, amounts(found.remaining))
    assert (ended_by and uuids(ended_by)[0]) == found.ended_by


async def test_follow_ups_show_what_they_moved_reserved_and_released(ledger):
    expected = [
        ({"ada:wallet": "-50.00", "shop": "50.00"}, {}, "150.00"),
        ({"ada:voucher": "-5.00", "ada:wallet": "-35.00", "shop": "40.00"}, {}, "110.00"),
        ({}, {"ada:wallet": "10.00"}, "100.00"),
        ({"ada:wallet": "-70.00", "shop": "70.00"}, {"ada:wallet": "30.00"}, None),
    ]
    for source in (ledger.follow_ups("stay", page_size=1), node_of(ledger).follow_ups("stay")):
        assert expected == [
            (
                amounts(one.postings),
                amounts(one.released or ()),
                amounts(one.original_after.remaining).get("shop"),
            )
            async for one in source
        ]
    _, expiry = [one async for one in ledger.follow_ups("lapsing")]
    assert ("expired", {"ada:wallet": "15.00"}) == (expiry.status, amounts(expiry.released))
    hold = await ledger.get_transfer("lapsing")
    assert ("captured", expiry.id) == (hold.status, hold.ended_by)
    increase, hold = await ledger.get_transfer("minibar"), await ledger.get_transfer("stay")
    deadline = datetime.fromisoformat(increase.timestamp) + timedelta(seconds=600)
    assert deadline == datetime.fromisoformat(hold.expires_at)


async def test_a_bound_is_never_shown_as_paid(ledger):
    paid = await ledger.get_transfer("sweep")
    assert {"ada:voucher": "-0.01", "shop": "0.01"} == amounts(paid.postings)
    declined = await ledger.get_transfer("dry")
    assert [] == declined.postings
    for request in (paid.requested, declined.requested):
        assert (None, "1000") == (request.amount, request.up_to)
    request = (await ledger.get_transfer("order")).requested
    assert (["ada:voucher", "ada:wallet"], 30, None) == (
        request.sources,
        request.amount,
        request.up_to,
    )


@pytest.mark.parametrize("page_size", [1, 2, 100])
@pytest.mark.parametrize("budget", [0, read_budget.SEARCHED_BYTES])
async def test_a_search_lists_every_heir_of_a_reference(ledger, page_size, budget, monkeypatch):
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", budget)
    expected = uuids("stay", "minibar", "night-1", "back-1", "back-2", "checkout")
    assert expected == await ids(ledger.find_transfers("r", page_size=page_size))


async def test_reading_a_transfer_costs_the_same_after_many_follow_ups(ledger, monkeypatch):
    queries, counts = node_of(ledger)._services.queries, []
    rows_at = queries.rows_at

    async def counted(places, *_):
        counts[-1] += len(places)
        return await rows_at(places)

    await ledger.transfer("bank", "fees", "100", "EUR", id="many", hold_s=60)
    for count in (2, 50):
        for _ in range(count):
            last = await ledger.capture("many", amount="0.01", final=False)
        counts.append(0)
        with monkeypatch.context() as patch:
            patch.setattr(queries, "rows_at", counted)
            await ledger.get_transfer("many")
            await ledger.get_transfer(last.id)
    assert 0 < counts[0] == counts[1]


async def test_an_account_has_its_controls_in_every_read(ledger):
    expected, before = (400, "debits", {"tier": "gold"}), node_of(ledger).applied_index
    views = [
        await ledger.account("shop"),
        await anext(ledger.accounts("shop")),
        (await ledger.trial_balance(prefix="shop", at="2020-02-01", by="date")).accounts[0],
        await ledger.update_account("shop", floor="1"),
    ]
    changed = await ledger.update_account("shop", ceiling=None, frozen=None, metadata={})
    views.append(await ledger.account("shop", at_index=before))
    assert [expected] * 5 == [(one.ceiling, one.frozen, one.metadata) for one in views]
    assert (None, None, {}) == (changed.ceiling, changed.frozen, changed.metadata)


async def test_a_group_is_read_by_any_member_within_the_scope(ledger):
    assert GroupPlace(position=2, size=3) == (await ledger.get_transfer("bank:fee")).group
    group = await ledger.get_group("bank:fee")
    assert group == await node_of(ledger).get_group("freeze")
    shown = [(one.kind, one.account, one.transfer and one.transfer.id) for one in group.members]
    fees = uuids("ada:wallet:fee", "bank:fee")
    assert [("update", "shop", None), *(("transfer", None, one) for one in fees)] == shown
    ada = ledger.client(may="read", users="ada:*")
    assert [1] == [one.position for one in (await ada.get_group("ada:wallet:fee")).members]
    for name in ("bank:fee", "order"):
        with pytest.raises(NotFoundError):
            await ada.get_group(name)


async def test_a_payer_learns_nothing_about_the_payee(ledger):
    ada = ledger.client(may=["read", "pay"], users="ada:*")
    transfers = [one async for one in ada.follow_ups("stay")]
    transfers += [await ada.get_transfer(name) for name in ("order", "nothing", "dry")]
    for one in transfers:
        assert all(
            p.balance is None for p in (*one.postings, *one.remaining) if p.account == "shop"
        )
    with pytest.raises(DeclinedError, match="ceiling") as declined:
        await ada.transfer("ada:wallet", "shop", "350", "EUR")
    assert declined.value.available is None
    assert not any(map(str.isdigit, str(declined.value)))
    with pytest.raises(NotFoundError):
        await anext(ledger.client(may="read", users="fees").follow_ups("stay"))
    # The voucher has no part in this capture, but it is a source of the hold.
    assert await ledger.client(may="read", users="ada:voucher").get_transfer("checkout")


async def test_reports_state_whether_their_period_is_locked(ledger):
    for locks in (ledger.period_locks(page_size=2), node_of(ledger).period_locks()):
        assert ["2020-02-29", None, "2020-03-31"] == [one.through async for one in locks]
    cases = [("2020-02-29", "date"), ("2020-03-01", "date"), (None, "date"), ("2020-02-29", "time")]
    for number, (day, by) in enumerate(cases):
        statement = await anext(ledger.statement("shop", until=day, by=by))
        balances = await ledger.trial_balance(at=day, by=by, page_size=2)
        assert (number == 0) == statement.locked == balances.locked
        assert "2020-02-29" == statement.locked_through


async def test_a_statement_ends_a_transfer_only_when_nothing_remains(ledger):
    rows = {one.transfer: one for one in (await anext(ledger.statement("ada:wallet"))).rows}
    found = [rows[one] for one in uuids("order", "minibar", "open", "stay")]
    expected = [("posted", None), ("held", None), ("held", None), ("captured", *uuids("checkout"))]
    assert expected == [(one.status, one.ended_by) for one in found]


async def test_events_are_complete(ledger):
    last, transfers, accounts, locks = node_of(ledger).applied_index, {}, [], []
    async with aclosing(ledger.filtered_events(0)) as events:
        async for event in events:
            transfers |= {one.id: one for one in event.transfers}
            accounts += event.accounts
            locks += event.locks
            if event.index == last:
                break
    checkout = await ledger.get_transfer("checkout")
    assert checkout == transfers[checkout.id]
    assert ("debits", {"tier": "gold"}) == (accounts[-1].frozen, accounts[-1].metadata)
    assert [one async for one in ledger.period_locks()] == locks[::-1]


async def test_served_blocks_pass_verification(ledger):
    auditor = ChainAuditor()
    for block in await blocks_of(ledger):
        served = encode_exact(verifiable_block(block))
        assert check_served_block(auditor, served).finding is None


@pytest.mark.parametrize("seed", range(8))
async def test_open_holds_and_held_amounts_by_date_match_the_follow_ups(seed):
    random, names = Random(seed), ["ada:voucher", "ada:wallet"]
    days = [f"2021-01-0{number}" for number in range(1, 6)]
    async with await opened_ledger() as ledger:
        holds, changes = [], defaultdict(list)
        for _ in range(40):
            action = random.choice(["hold", "increase", "increase", "void", "capture"])
            amount, day, name = random.randint(1, 6), random.choice(days), random.choice(names)
            before = {one: (await ledger.account(one)).held for one in names}
            with suppress(DeclinedError):
                if action == "hold" or not holds:
                    made = await ledger.transfer(names, "fees", amount, "EUR", hold_s=99, date=day)
                    holds.append(made.id)
                else:
                    postings = [(name, -amount, "EUR"), ("fees", amount, "EUR")]
                    options = {"final": random.random() < 0.2} if action == "capture" else {}
                    follow = getattr(ledger, action)
                    made = await follow(
                        random.choice(holds), postings=postings, date=day, **options
                    )
                for one in names:
                    change = (await ledger.account(one)).held - before[one]
                    changes[one, made.original or made.id].append((day, change))
        books, index = node_of(ledger).books, node_of(ledger).applied_index
        for name in names:
            current = [await ledger.get_transfer(one) for one in holds]
            expected = {one.id: one for one in current if name in amounts(one.remaining)}
            for limit in (1, 100):
                listed, before = await books.holds.outgoing(
                    name, index, before=None, limit=limit, scope=None
                )
                while before:
                    page, before = await books.holds.outgoing(
                        name, index, before=before, limit=limit, scope=None
                    )
                    listed += page
                listed = [msgspec.json.decode(one, type=Transfer) for one in listed]
                assert expected == {one.id: one for one in listed}
            for day in days:
                reservations = (changes[name, hold] for hold in holds)
                sums = (sum(units for on, units in one if on <= day) for one in reservations)
                held = sum(max(0, total) for total in sums)
                assert held == (await ledger.account(name, at=day, by="date")).held
