"""The support cases that end the demo's year. Each shows a rule of docs/concepts/payments.md.

Every operation has a text id or a key, so recording the cases again changes nothing.
"""

import datetime as dt
from contextlib import suppress
from typing import Final

from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import DeclinedError

_BANK: Final = "bank:eur"
_FEES: Final = "fees:eur"
_BISTRO: Final = "buyers:saltmarsh-bistro"
_VOUCHER: Final = "vouchers:saltmarsh-bistro"
_HOTEL: Final = "buyers:fernhollow-hotel"
_CANTEEN: Final = "buyers:oldquay-canteen"
_BAKERY: Final = "sellers:larkmill-bakery"
_ROASTERS: Final = "sellers:emberpeak-roasters"
_WEEK_S: Final = 7 * 86_400


async def record_cases(ledger: LedgerClient, last_day: dt.date) -> None:
    """Record the cases with the booking date `last_day`, and lock all but two months."""
    date = last_day.isoformat()
    for name, team in ((_BISTRO, "north"), (_HOTEL, "key accounts")):
        metadata = {"plan": "prepaid", "sales_team": team, "verified": True}
        await ledger.update_account(name, ceiling="10000", metadata=metadata, id=f"{name}:profile")
        memo = "Top-up by bank transfer"
        await ledger.transfer(_BANK, name, "2000", "EUR", date=date, memo=memo, id=f"{name}:top-up")
    await _voucher_order(ledger, date)
    await _catering_order(ledger, date)
    await _declines(ledger, date)
    await _plain_records(ledger)
    previous_month = last_day.replace(day=1) - dt.timedelta(days=1)
    through = previous_month.replace(day=1) - dt.timedelta(days=1)
    await ledger.lock_period(through.isoformat(), id="first-lock")


async def _voucher_order(ledger: LedgerClient, date: str) -> None:
    """Pay from a voucher and then from the prepaid account, and refund a part."""
    await ledger.open_account(_VOUCHER, currency="EUR", id=_VOUCHER)
    memo = "Loyalty voucher"
    await ledger.transfer(_FEES, _VOUCHER, "50", "EUR", date=date, memo=memo, id="voucher-1")
    sources, order = [_VOUCHER, _BISTRO], "order-1001"
    await ledger.transfer(
        sources,
        _ROASTERS,
        "186.40",
        "EUR",
        date=date,
        memo="Espresso beans",
        reference="ORD-1001",
        id=order,
    )
    memo = "Two bags arrived damaged"
    await ledger.reverse(order, amount="46.60", date=date, memo=memo, id=f"{order}:refund")


async def _catering_order(ledger: LedgerClient, date: str) -> None:
    """Increase a hold, capture it in parts that each pay a fee, and leave the rest on hold."""
    order, reference = "order-1002", "ORD-1002"
    await ledger.transfer(
        _HOTEL,
        _BAKERY,
        "900",
        "EUR",
        hold_s=_WEEK_S,
        date=date,
        memo="Conference catering",
        reference=reference,
        id=order,
    )
    await ledger.increase(order, amount="150", date=date, memo="20 more guests", id=f"{order}:more")
    delivery = f"{order}:day-1"
    async with ledger.atomic() as group:
        group.capture(order, amount="420", final=False, date=date, memo="First day", id=delivery)
        memo = "Platform fee"
        group.transfer(_BAKERY, _FEES, "16.80", "EUR", date=date, memo=memo, reference=reference)
    await ledger.reverse(delivery, amount="35", date=date, memo="Late delivery", id=f"{order}:late")
    await ledger.void(order, amount="80", date=date, memo="No dessert", id=f"{order}:less")


async def _plain_records(ledger: LedgerClient) -> None:
    """Record the events of the two orders that move no money.

    The users are not accounts, because `bitnexus statement NAME` prefers a user's records.
    """
    for user, kind, reference, memo in (
        ("courier", "order_shipped", "ORD-1001", "Eight bags of beans"),
        ("courier", "order_delivered", "ORD-1001", "Signed for at the kitchen door"),
        ("helpdesk", "complaint", "ORD-1001", "Two bags arrived damaged"),
        ("helpdesk", "order_changed", "ORD-1002", "20 more guests"),
        ("courier", "order_delivered", "ORD-1002", "First day, 40 minutes late"),
    ):
        payload, key = {"reference": reference, "memo": memo}, f"{reference}:{kind}"
        await ledger.record_transaction(user_id=user, kind=kind, payload=payload, key=key)


async def _declines(ledger: LedgerClient, date: str) -> None:
    """Record the declines of a frozen account and of a credit above a ceiling."""
    await ledger.open_account(_CANTEEN, currency="EUR", ceiling="1000", id=_CANTEEN)
    memo = "Top-up by card"
    await ledger.transfer(_BANK, _CANTEEN, "750", "EUR", date=date, memo=memo, id="top-up-1003")
    with suppress(DeclinedError):
        await ledger.transfer(_BANK, _CANTEEN, "500", "EUR", date=date, memo=memo, id="top-up-1004")
    metadata = {"plan": "trial", "verified": False, "review": "The card's owner disputes a top-up"}
    await ledger.update_account(_CANTEEN, frozen="debits", metadata=metadata, id="review-1")
    with suppress(DeclinedError):
        await ledger.transfer(
            _CANTEEN,
            _BAKERY,
            "640",
            "EUR",
            date=date,
            memo="Croissants",
            reference="ORD-1005",
            id="order-1005",
        )
