"""Forced operations through the client and HTTP: their rights, their results and the search."""

from decimal import Decimal

import pytest

from bitnexus import (
    ConflictError,
    DeclinedError,
    FileSigner,
    InvalidContentError,
    NewTransfer,
    Prepared,
    RejectedError,
    UsageError,
)
from bitnexus.testing import AsyncMemoryLedger
from tests.node.books_stage import pay, served_books, statuses

pytestmark = pytest.mark.asyncio
FORCER = ["read", "pay", "force"]


async def wallets():
    """Return a ledger in which ada has 10.00, and bob and the shop have nothing."""
    ledger = AsyncMemoryLedger()
    await ledger.open_account("bank", currency="EUR", floor=None)
    for name in ("ada", "bob", "shop"):
        await ledger.open_account(name, currency="EUR")
    await ledger.transfer("bank", "ada", 10, "EUR", id="deposit")
    return ledger


async def forbidden(write, message):
    with pytest.raises(RejectedError, match=message) as caught:
        await write
    assert 403 == caught.value.problem.status


async def statement_rows(ledger):
    return [row async for page in ledger.statement("ada") for row in page.rows]


def amounts(postings):
    return {posting.account: posting.amount for posting in postings}


async def test_every_view_marks_only_the_forced_operations():
    ledger = await wallets()
    hold = await ledger.transfer("ada", "shop", 10, "EUR", hold_s=60)
    forced = [
        paid := await ledger.transfer("ada", "shop", 1, "EUR", force=True),
        await ledger.increase(hold.id, amount=1, force=True),
        await ledger.capture(hold.id, amount=12, force=True),
        await ledger.reverse(paid.id, force=True),
        await ledger.transfer(["bob", "ada"], "shop", 1, "EUR", hold_s=60, force=True),
    ]
    assert all(result.forced is True for result in forced)
    ids = [result.id for result in forced]
    assert not (await ledger.get_transfer(hold.id)).forced
    assert ids[::-1] == [entry.transfer async for entry in ledger.entries("ada") if entry.forced]
    assert ids == [row.transfer for row in await statement_rows(ledger) if row.forced]
    for filters in ({}, {"account": "ada"}, {"under": "ada"}, {"page_size": 1}):
        assert ids[::-1] == [found.id async for found in ledger.activity(forced=True, **filters)]
    assert 2 == len([found async for found in ledger.activity(forced=False)])
    block = await ledger.block(paid.index)
    assert [True] == [transfer.forced for transfer in block.transfers]


async def test_the_search_finds_a_forced_decline_only_in_its_scope():
    ledger = await wallets()
    with pytest.raises(DeclinedError) as caught:
        await ledger.transfer("ada", "eve", 1, "EUR", force=True)
    await ledger.transfer("bank", "bob", 1, "EUR", metadata={"force": True})
    for users, outcome, expected in (
        ("ada", "any", [caught.value.id]),
        ("ada", "declined", [caught.value.id]),
        ("ada", "accepted", []),
        ("bob", "any", []),
    ):
        found = ledger.client(may="read", users=users).activity(forced=True, outcome=outcome)
        assert expected == [transfer.id async for transfer in found]


async def test_a_late_capture_changes_the_hold_in_every_view():
    ledger = await wallets()
    hold = await ledger.transfer("ada", "shop", 10, "EUR", hold_s=60)
    await ledger.advance(seconds=61)
    assert "expired" == (await ledger.get_transfer(hold.id)).status
    for _ in range(2):
        capture = await ledger.capture(hold.id, amount=7, force=True)
        assert [] == capture.released
        assert ("captured", []) == (capture.original_after.status, capture.original_after.remaining)
        (row,) = [row for row in await statement_rows(ledger) if row.kind == "hold"]
        for view in (await ledger.get_transfer(hold.id), row):
            assert ("captured", capture.id) == (view.status, view.ended_by)
    ada = await ledger.account("ada")
    assert (-4, 0) == (ada.balance, ada.held)


@pytest.mark.parametrize(("amount", "released"), [(4, {"ada": Decimal(6)}), (12, {})])
async def test_a_forced_capture_releases_only_what_the_payer_has_left(amount, released):
    ledger = await wallets()
    hold = await ledger.transfer("ada", "shop", 10, "EUR", hold_s=60)
    capture = await ledger.capture(hold.id, amount=amount, force=True)
    assert released == amounts(capture.released)
    assert capture == await ledger.get_transfer(capture.id)


async def test_a_retry_without_force_is_a_conflict():
    ledger = await wallets()
    await ledger.transfer("ada", "shop", 11, "EUR", force=True, id="late")
    with pytest.raises(ConflictError, match="it differs in force"):
        await ledger.transfer("ada", "shop", 11, "EUR", id="late")


@pytest.mark.parametrize(
    "arguments",
    [{"up_to": 5}, {"up_to": 5, "at_least": 5}, {"amount": 5, "force": 1}],
    ids=["up_to", "fixed up_to", "not a bool"],
)
async def test_an_invalid_forced_transfer_is_not_sent(arguments):
    with pytest.raises(InvalidContentError, match="force"):
        await AsyncMemoryLedger().transfer("a", "b", currency="EUR", **{"force": True} | arguments)


@pytest.mark.parametrize("dry_run", [False, True])
async def test_a_list_forces_only_its_forced_members(dry_run):
    ledger = await wallets()
    async with ledger.batch(dry_run=dry_run) as batch:
        async with batch.atomic() as group:
            group.transfer("ada", "shop", 10, "EUR", hold_s=60, id="hold")
            group.capture("hold", amount=12, force=True, id="tip")
        batch.transfer("ada", "shop", 1, "EUR")
        batch.reverse("tip", amount=1, force=True)
    assert ["held", "posted", "declined", "posted"] == [result.status for result in batch.results]
    assert [False, True, False, True] == [bool(result.forced) for result in batch.results]
    assert (10 if dry_run else -1) == (await ledger.account("ada")).balance


async def test_a_signature_covers_force(tmp_path):
    ledger = await wallets()
    key = FileSigner.create(tmp_path / "ada.key")
    await ledger.update_account("ada", keys=[key.public_key])
    prepared = await ledger.prepare(ledger.transfer, "ada", "shop", 11, "EUR", force=True)
    assert "FORCED" in prepared.describe()
    text = prepared.sign(key).to_json()
    with pytest.raises(UsageError, match="is not valid for this content"):
        Prepared.from_json(text.replace('"force": true', '"force": false'))
    assert (await ledger.submit_prepared(Prepared.from_json(text))).forced


@pytest.mark.parametrize("users", [(), ["ada", "shop"]])
async def test_no_other_right_allows_force(users):
    ledger = await wallets()
    hold = await ledger.transfer("ada", "shop", 1, "EUR", hold_s=60)
    paid = await ledger.transfer("ada", "shop", 1, "EUR")
    may = [
        "read",
        "record",
        "pay",
        "manage",
        "transfer",
        *([] if users else ["administer", "lock"]),
    ]
    client = ledger.client(may=may, users=users)
    ordinary = NewTransfer(source="ada", target="shop", amount="1", currency="EUR")
    last = NewTransfer(source="ada", target="shop", amount="1", currency="EUR", force=True)
    for write in (
        client.transfer("ada", "shop", 1, "EUR", force=True),
        client.increase(hold.id, amount=1, force=True),
        client.capture(hold.id, amount=1, force=True),
        client.reverse(paid.id, force=True),
        client.transfers([ordinary, last]),
    ):
        await forbidden(write, "needs the right `force`")
    only_force = ledger.client(may="force", users=users)
    await forbidden(only_force.transfer("ada", "shop", 1, "EUR", force=True), "pay")
    assert 4 == (await ledger.account("ada")).version


async def test_a_forced_capture_needs_the_scope_of_payers_and_payees():
    ledger = await wallets()
    hold = await ledger.transfer(["ada", "bob"], "shop", 5, "EUR", hold_s=60)
    for users, message in (
        (["shop"], "hold's debited accounts"),
        (["shop", "ada"], "hold's debited accounts"),
        (["ada", "bob"], "credited accounts"),
    ):
        client = ledger.client(may=FORCER, users=users)
        await forbidden(client.capture(hold.id, amount=1, force=True), message)
    client = ledger.client(may=FORCER, users=["shop", "ada", "bob"])
    capture = await client.capture(hold.id, amount=11, force=True)
    assert {"ada": -10, "bob": -1, "shop": 11} == amounts(capture.postings)


async def test_a_freeze_outside_the_scope_is_not_overridden():
    ledger = await wallets()
    ada = ledger.client(may=FORCER, users="ada")
    shop = ledger.client(may=FORCER, users="shop")
    await forbidden(shop.transfer("ada", "shop", 1, "EUR", force=True), "no access to account")
    paid = await ada.transfer("ada", "shop", 11, "EUR", force=True, id="ada:1")
    hold = await ada.transfer("ada", "shop", 2, "EUR", hold_s=60, force=True)
    capture = await shop.capture(hold.id, amount=1, final=False)
    for name in ("ada", "shop"):
        await ledger.update_account(name, frozen="all")
    await forbidden(ada.transfer("ada", "shop", 1, "EUR", force=True), "'shop' is frozen")
    await forbidden(ada.increase(hold.id, amount=1, force=True), "'shop' is frozen")
    for original in (paid, capture):
        await forbidden(shop.reverse(original.id, force=True), "'ada' is frozen")
    assert paid == await ada.transfer("ada", "shop", 11, "EUR", force=True, id="ada:1")
    assert (await ada.transfer("ada", "bob", 1, "EUR", force=True)).forced


async def test_a_group_cannot_hide_the_accounts_of_a_forced_follow_up():
    ledger = await wallets()
    hold = await ledger.transfer("ada", "shop", 5, "EUR", hold_s=60)
    await ledger.update_account("ada", frozen="debits")

    async def refund(dry_run):
        async with ledger.client(may=FORCER, users="shop").atomic(dry_run=dry_run) as group:
            group.capture(hold.id, id="shop:capture")
            group.reverse("shop:capture", force=True)

    for dry_run in (False, True):
        await forbidden(refund(dry_run), "'ada' is frozen")


async def test_a_node_checks_the_right_and_the_chain_format(tmp_path):
    clients = {"forcer": (frozenset(FORCER), ()), "payer": (frozenset({"pay"}), ())}
    async with served_books(tmp_path, clients, size=1, initial_chain_format=4) as books:
        _, ada, shop = await books.open(deposit=None)
        body = pay(ada, shop, "1", force=True)
        group = [{"transfer": pay(ada, shop, "1")}, {"transfer": body}]
        for path, sent in (
            ("transfers", body),
            ("operations", {"operations": group, "atomic": True}),
        ):
            refused = await books.post(path, sent, token="forcer")
            assert "urn:bitnexus:problem:chain-format" == refused.json()["type"]
        await books.node.switch_format(5, timeout_s=60)
        assert 403 == (await books.post("transfers", body, token="payer")).status_code
        assert (await books.post("transfers", body, token="forcer")).json()["forced"] is True
        batch = await books.post("operations", {"operations": group}, token="payer")
        assert ["declined", "forbidden"] == statuses(batch)
        assert "forced" not in batch.json()["results"][0]
