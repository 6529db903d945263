"""Rules that hold for random histories of holds and follow-ups, in every scope."""

from contextlib import aclosing, suppress
from random import Random

import pytest

from bitnexus import DeclinedError, RejectedError
from bitnexus.node.books import read_budget
from tests.node.payment_books import node_of, opened_ledger

pytestmark = pytest.mark.asyncio

ADA = ["ada:voucher", "ada:wallet"]
REFERENCES = ["payout", "bank-1", "bank-2"]


async def write_history(ledger, random):
    """Write until all holds have ended. Return the responses, and each transfer's own reference."""
    written, references = [], {}
    for _ in range(70):
        action = random.choice(["hold", "hold", "increase", "void", *["capture", "reverse"] * 2])
        options = {"reference": random.choice([None, None, *REFERENCES])}
        kind = "capture" if action == "reverse" else "hold"
        originals = [one.id for one in written if one.kind == kind][-2:]
        with suppress(DeclinedError):
            if action == "hold" or not originals:
                source = random.choice([ADA, ADA[1]])
                made = await ledger.transfer(source, "shop", 6, "EUR", hold_s=999, **options)
            else:
                if action == "increase" or random.random() < 0.7:
                    options["amount"] = random.randint(1, 2)
                if action == "capture":
                    options["final"] = random.random() < 0.4
                made = await getattr(ledger, action)(random.choice(originals), **options)
            written.append(made)
            references[made.id] = options["reference"]
    await ledger.advance(seconds=1_000)
    return written, references


async def streamed(client, last):
    transfers = []
    async with aclosing(client.filtered_events(0)) as events:
        while (event := await anext(events)).index < last:
            transfers += event.transfers
    return [*transfers, *event.transfers]


@pytest.mark.parametrize("seed", range(4))
async def test_a_lookup_returns_each_follow_up_once_after_its_original(seed, monkeypatch):
    async with await opened_ledger() as ledger:
        _, own = await write_history(ledger, Random(seed))
        accepted = [one async for one in ledger.activity(outcome="accepted")][::-1]
        monkeypatch.setattr(read_budget, "SEARCHED_BYTES", seed % 2 * read_budget.SEARCHED_BYTES)
        for reference in REFERENCES:
            related = set()
            for one in accepted:
                if own.get(one.id) == reference or one.original in related:
                    related.add(one.id)
            inheriting = {one.id for one in accepted if one.reference == reference}
            for expected, listed in [
                (inheriting, ledger.find_transfers(reference)),
                (related, ledger.find_transfers(reference, follow_ups="all", page_size=1 + seed)),
                (related, node_of(ledger).find_transfers(reference, follow_ups="all")),
            ]:
                found = [one async for one in listed if one.status != "declined"]
                ids = [one.id for one in found]
                assert sorted(expected) == sorted(ids)
                assert not any(one.original in ids[place:] for place, one in enumerate(found))
        stranger = ledger.client(may="read", users="fees")
        assert [] == [one async for one in stranger.find_transfers("payout", follow_ups="all")]
        with pytest.raises(RejectedError, match="follow_ups: must be inheriting or all"):
            await ledger.find_transfers_page("payout", follow_ups=True)


@pytest.mark.parametrize("seed", range(3))
async def test_a_transfer_shows_the_amounts_of_each_changed_account_in_the_scope(seed):
    async with await opened_ledger() as ledger:
        written, _ = await write_history(ledger, Random(seed))
        last, everything = node_of(ledger).applied_index, [*ADA, "bank", "shop"]
        entries = {
            (one.transfer, name): (one.balance, one.held)
            for name in everything
            async for one in ledger.entries(name)
        }
        for names in (everything, ADA, ["shop"]):
            scope = {} if names is everything else {"may": "read", "users": names}
            async with ledger.client(**scope) as client:
                transfers = await streamed(client, last) + [one async for one in client.activity()]
            assert {"void", "expire", "capture"} <= {one.kind for one in transfers if one.released}
            for one in transfers + written * (names is everything):
                changed = {name for name in names if (one.id, name) in entries}
                lines = [*one.postings, *(one.released or ())]
                assert changed <= {line.account for line in lines}
                for line in lines:
                    is_shown = line.account in changed
                    expected = entries[one.id, line.account] if is_shown else (None, None)
                    assert str(expected) == str((line.balance, line.held))


@pytest.mark.parametrize("action", ["void", "capture"])
async def test_a_shop_that_ends_a_hold_does_not_see_the_amounts_of_the_payer(action):
    async with await opened_ledger() as ledger:
        shop = ledger.client(may="pay", users="shop")
        holds = [await ledger.transfer(ADA[1], "shop", 9, "EUR", hold_s=999) for _ in range(2)]
        async with shop.batch() as batch:
            getattr(batch, action)(holds[0].id, amount=4)
        for result in (*batch.results, await getattr(shop, action)(holds[1].id, amount=4)):
            assert [(None, None)] == [(one.balance, one.held) for one in result.released]
