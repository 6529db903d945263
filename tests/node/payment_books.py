"""An in-memory ledger that has used every rule of chain format 3."""

from contextlib import suppress
from datetime import date, timedelta
from random import Random

from bitnexus import DeclinedError
from bitnexus.consensus.accounts.groups import link
from bitnexus.node.protocol.input import operations
from bitnexus.testing import AsyncMemoryLedger


def node_of(ledger):
    return ledger._cluster.node


async def blocks_of(ledger):
    node = node_of(ledger)
    return [await node.block(index) for index in range(node.applied_index + 1)]


async def opened_ledger():
    """Return a ledger in which Ada has a voucher of 10 and a wallet of 500."""
    ledger = AsyncMemoryLedger()
    await ledger.open_account("bank", currency="EUR", floor=None)
    for name in ("ada:voucher", "ada:wallet", "fees"):
        await ledger.open_account(name, currency="EUR")
    await ledger.open_account("shop", currency="EUR", ceiling="400", metadata={"tier": "gold"})
    await ledger.transfer("bank", "ada:voucher", "10", "EUR", date="2020-01-01")
    await ledger.transfer("bank", "ada:wallet", "500", "EUR", date="2020-01-01")
    return ledger


async def payment_ledger():
    ledger, ada = await opened_ledger(), ["ada:voucher", "ada:wallet"]
    await ledger.transfer(ada, "shop", "30", "EUR", id="order", date="2020-02-01")
    await ledger.reverse("order", amount="25", id="refund")
    await ledger.transfer(ada, "shop", "100", "EUR", id="stay", hold_s=60, reference="r", memo="M")
    more = [("ada:wallet", "-50", "EUR"), ("shop", "50", "EUR")]
    await ledger.increase("stay", postings=more, hold_s=600, id="minibar")
    await ledger.capture("stay", amount="40", final=False, id="night-1")
    await ledger.reverse("night-1", amount="1", id="back-1")
    await ledger.reverse("night-1", amount="2", id="back-2")
    await ledger.void("stay", amount="10", id="less", reference="own")
    await ledger.capture("stay", amount="70", id="checkout")
    await ledger.transfer("ada:wallet", "shop", "20", "EUR", id="lapsing", hold_s=5)
    await ledger.capture("lapsing", amount="5", final=False)
    await ledger.advance(seconds=6)
    await ledger.transfer("ada:wallet", "shop", "20", "EUR", id="open", hold_s=60)
    await ledger.increase("open", amount="7", hold_s=900)
    await ledger.void("open", amount="2")
    await ledger.transfer("bank", "ada:voucher", "0.01", "EUR")
    await ledger.transfer("ada:voucher", "shop", currency="EUR", up_to="1000", id="sweep")
    with suppress(DeclinedError):
        await ledger.transfer("ada:voucher", "shop", currency="EUR", up_to="1000", id="dry")
    await ledger.transfer(
        "ada:voucher", "shop", currency="EUR", up_to="all", at_least="0", id="nothing"
    )
    twice = [("bank", "-3", "EUR"), ("fees", "5", "EUR"), ("bank", "-2", "EUR")]
    await ledger.transfer(postings=twice, id="twice")
    for through in ("2020-03-31", None, "2020-02-29"):
        await ledger.lock_period(through, reopen=True)
    group = [
        operations.update_operation("shop", frozen="debits", operation_id="freeze"),
        *(
            operations.transfer_operation(
                operations.simple_postings(name, "fees", "1", "EUR"), operation_id=f"{name}:fee"
            )
            for name in ("ada:wallet", "bank")
        ),
    ]
    await node_of(ledger).submit(link(group), timeout_s=5, is_ordered=True)
    return ledger


def misdated_days(ledger):
    """Record a week of randomly dated transfers to Ada, and return the days around that week."""
    random = Random(1)
    for name in ("bank", "ada"):
        ledger.open_account(name, currency="EUR", floor=None)
    today = date.fromisoformat(ledger.transfer("bank", "ada", "0.01", "EUR").date)
    days = [str(today + timedelta(offset)) for offset in range(-1, 9)]
    for _ in range(10):
        ledger.advance(seconds=random.randrange(100_000))
        parties = random.sample(["bank", "ada"], 2)
        ledger.transfer(*parties, random.randrange(1, 500), "EUR", date=random.choice(days))
    return days


def fund(ledger):
    ledger.open_account("bank", currency="EUR", floor=None)
    ledger.open_account("ada", currency="EUR")
    ledger.open_account("shop", currency="EUR")
    ledger.transfer("bank", "ada", "100", "EUR")
    return ledger
