"""An application for test_client_types.py. mypy must report exactly the lines with a comment."""

import datetime as dt
from decimal import Decimal
from uuid import UUID

from bitnexus import DeclinedError, Ledger, NewPosting, NewTransaction, NewTransfer, TransferStatus


def working_forms(ledger: Ledger) -> list[TransferStatus]:
    price, day = Decimal("1.50"), dt.date(2026, 3, 31)
    lines = [("ada", -price, "EUR"), ("shop", price, "EUR")]
    postings = [NewPosting(account=name, amount=one, currency="EUR") for name, one, _ in lines]
    batch = [
        NewTransfer(source="ada", target="shop", amount=price, currency="EUR", date=day),
        NewTransfer(source="ada", target="shop", amount=2, currency="EUR", id=UUID(int=1)),
        NewTransfer(source="ada", target="shop", up_to=price, at_least=1, currency="EUR"),
        NewTransfer(postings=lines, if_available={"ada": {"max": price}}),
        NewTransfer(postings=postings),
    ]
    ledger.record_transactions(
        [NewTransaction(user_id="ada", kind="note", payload=1, id=str(UUID(int=2)))]
    )
    hold = ledger.transfer(postings=postings, hold_s=60)
    assert sum(one.amount for one in hold.remaining) == 0
    return [one.status for one in (*ledger.transfers(batch), hold)]


def mistakes(ledger: Ledger, now: dt.datetime) -> list[object]:
    paid = ledger.transfer("ada", "shop", 1.5, "EUR")  # arg-type
    ledger.transfer("ada", "shop", "1", "EUR", refrence="order-1")  # call-arg
    ledger.update_account("ada", frozen="debit")  # arg-type
    with ledger.atomic() as group:
        group.capture("stay-4", amount=1.5)  # arg-type
        group.refund("stay-4")  # attr-defined
    ledger.refund(paid.id)  # attr-defined
    try:
        ledger.reverse(paid.id)
    except DeclinedError as error:
        return [error.reason == "insufficient_fund"]  # comparison-overlap
    return [
        NewTransfer(source="ada", target="shop", amount=1.5, currency="EUR"),  # arg-type
        paid.status == "pending",  # comparison-overlap
        paid.kind == "refund",  # comparison-overlap
        paid.reason == "no_funds",  # comparison-overlap
        next(ledger.entries("ada")).kind == "reversal",  # comparison-overlap
        group.results[0].status == "ok",  # comparison-overlap
        ledger.account("ada").frozen == "yes",  # comparison-overlap
        ledger.account("ada").balance + 0.5,  # operator
        paid.timestamp < now,  # operator
        paid.deadline < now,  # operator
    ]
