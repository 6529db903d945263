"""Seeded books whose exports must add up to the balances."""

from collections import Counter
from contextlib import suppress
from decimal import Decimal
from random import Random

import pytest

from bitnexus import DeclinedError

ACCOUNTS = {
    "EUR": ("bank", "market", "market:shops:1", "market:shops:2"),
    "JPY": ("yen", "market:shops:3"),
}


@pytest.fixture(scope="module")
def balances(served):
    """Record transfers, holds, follow-ups and declines, and return each account's balance."""
    random = Random(1)
    with served.ledger() as ledger:
        for currency, names in ACCOUNTS.items():
            for name in names:
                ledger.open_account(name, currency=currency, floor=-10_000)
            for end in (ledger.capture, ledger.void, None) * 2:
                parties, amount = random.sample(names, 2), random.randrange(20, 900)
                paid = ledger.transfer(*parties, amount, currency, date="2025-01-31")
                ledger.reverse(paid.id, amount=random.choice((None, 7)))
                held = ledger.transfer(*parties, amount, currency, hold_s=3600)
                ledger.increase(held.id, amount=5)
                if end:
                    end(held.id, amount=random.choice((None, 11)))
                with suppress(DeclinedError):
                    ledger.transfer(*parties, 50_000 + amount, currency)
        return {one.account: one.balance for one in ledger.trial_balance().accounts}


def sums(rows, column, by="account"):
    totals = Counter()
    for row in rows:
        totals[row[by]] += Decimal(row[column] or 0)
    return totals
