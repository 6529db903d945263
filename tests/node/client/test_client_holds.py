"""The client's lists of holds, incoming holds and activity."""

import random
from contextlib import suppress

import pytest

from bitnexus import DeclinedError, NewTransfer, NotFoundError
from bitnexus.consensus.accounts.operations import MAX_HOLD_S
from bitnexus.node.books import decision_reads

DAY_S = 86_400
PAYERS, SHOPS = ("ada", "bob"), ("shop", "shop:2")


@pytest.fixture
def ledger(memory_ledger):
    for name in (*PAYERS, *SHOPS):
        memory_ledger.open_account(name, currency="EUR", floor=None)
    return memory_ledger


def random_step(ledger, chance, holds):
    hold_s, shop = chance.choice((60, 20 * DAY_S, 90 * DAY_S, MAX_HOLD_S)), chance.choice(SHOPS)
    part = [("ada", -1, "EUR"), (shop, 1, "EUR")]
    both = [("ada", -2, "EUR"), *((name, 1, "EUR") for name in SHOPS)]
    cancelled = [*part, ("shop", 2, "EUR"), ("shop", -3, "EUR"), ("bob", 1, "EUR")]
    if len(holds) < 3 or chance.random() < 0.3:
        if postings := chance.choice((part, both, both, cancelled, None)):
            holds.append(ledger.transfer(postings=postings, hold_s=hold_s).id)
        else:
            holds.append(ledger.transfer(PAYERS, shop, 2, "EUR", hold_s=hold_s).id)
        return
    hold = chance.choice(holds[-5:])
    steps = (
        lambda: ledger.capture(hold, postings=part, final=False),
        lambda: ledger.void(hold, postings=part),
        lambda: ledger.increase(hold, postings=part),
        lambda: ledger.increase(hold, hold_s=hold_s),
        lambda: chance.choice((ledger.capture, ledger.void))(hold),
        lambda: ledger.advance(seconds=chance.choice((100, 15 * DAY_S))),
    )
    with suppress(DeclinedError):
        chance.choice(steps)()


@pytest.mark.parametrize("seed", range(2))
def test_the_lists_have_exactly_the_open_holds(ledger, seed):
    chance, holds, seen = random.Random(seed), [], 0
    for _ in range(8):
        for _ in range(10):
            random_step(ledger, chance, holds)
        current = [ledger.get_transfer(hold) for hold in holds]
        for name in ("ada", *SHOPS):
            for listing, sign in ((ledger.holds, -1), (ledger.incoming_holds, 1)):
                expected = [
                    hold
                    for hold in current
                    if any(one.account == name and one.amount * sign > 0 for one in hold.remaining)
                ]
                found = sorted(listing(name, page_size=3), key=lambda hold: hold.index)
                assert expected == found
                seen += len(found)
    assert seen > 50


def test_later_pages_of_incoming_holds_show_the_first_page_s_block(ledger):
    holds = [ledger.transfer("ada", "shop", 1, "EUR", hold_s=600).id for _ in range(3)]
    listed = ledger.incoming_holds("shop", page_size=1)
    first = next(listed)
    ledger.increase(first.id, hold_s=90 * DAY_S)
    ledger.void(holds[2])
    assert holds == [first.id, *(hold.id for hold in listed)]


def test_incoming_holds_read_neither_old_holds_nor_other_accounts(ledger, monkeypatch):
    def hold_many(target):
        new = NewTransfer(source="ada", target=target, amount=1, currency="EUR", hold_s=600)
        ledger.transfers([new] * 50)

    hold_many("shop")
    ledger.advance(seconds=14 * DAY_S)
    hold_many("shop:2")
    hold = ledger.transfer("ada", "shop", 1, "EUR", hold_s=600)
    decoded, decode = [], decision_reads.decode_decisions
    monkeypatch.setattr(
        decision_reads, "decode_decisions", lambda raws: decoded.extend(raws) or decode(raws)
    )
    assert [hold] == list(ledger.incoming_holds("shop"))
    assert 1 == len(decoded)


def test_a_shop_does_not_see_the_payer_s_balance(ledger):
    ledger.transfer("ada", "shop", 1, "EUR", hold_s=600)
    with ledger.client(may=["read"], users=["shop"]) as shop:
        (hold,) = shop.incoming_holds("shop")
    assert [None, None] == [posting.balance for posting in hold.postings]


def test_a_missing_account_is_an_error(ledger):
    for listing in (ledger.holds, ledger.incoming_holds):
        with pytest.raises(NotFoundError):
            next(listing("eve"))


def test_activity_is_newest_first(ledger):
    first = ledger.transfer("ada", "shop", 1, "EUR")
    with pytest.raises(DeclinedError) as declined:
        ledger.transfer("ada", "eve", 1, "EUR")
    assert [declined.value.id, first.id] == [one.id for one in ledger.activity(page_size=1)]
    assert [first] == list(ledger.activity(outcome="accepted"))
    assert [first] == list(ledger.activity(account="shop"))
