"""No proof of a day's balance shows, without a warning, money that was not recorded on that day."""

import datetime as dt
import json
from collections import Counter
from random import Random

import pytest

from bitnexus import RejectedError
from bitnexus.testing import MemoryLedger

DAYS = 12


@pytest.fixture
def ledger():
    with MemoryLedger() as ledger:
        ledger.open_account("bank", currency="EUR", floor=None)
        ledger.open_account("ada", currency="EUR", floor=None)
        yield ledger


def day(ledger, offset):
    return str(ledger.block("latest").recorded_at.date() + dt.timedelta(offset))


def test_default_proof_has_the_recorded_balance_and_no_operation(ledger):
    """`PYTHONHASHSEED` determines the history."""
    random, recorded, booked = Random(hash("funds")), Counter(), Counter()
    days = [day(ledger, offset) for offset in range(-2, DAYS + 3)]
    for number in range(2 * DAYS):
        amount, date = random.randint(1, 9), random.choice([None] * 30 + days)
        date = days[1] if number == 0 else date  # so that each history has a refused day
        names = random.sample(["bank", "ada"], 2)
        transfer = ledger.transfer(*names, amount, "EUR", date=date, id=f"transfer-{number}")
        signed = amount if names[1] == "ada" else -amount
        recorded[transfer.timestamp[:10]] += signed
        booked[transfer.date] += signed
        ledger.advance(seconds=random.randrange(43_200))
    for end in days:
        had, shown = (sum(n for at, n in one.items() if at <= end) for one in (recorded, booked))
        if had != shown:
            with pytest.raises(RejectedError, match=f"is {had}.00 .* is {shown}.00"):
                ledger.balance_proof("ada", at=end)
        proved = ledger.balance_proof("ada", at=end, by=None if had == shown else "time")
        assert had == proved.closing_balance
        assert "time" == proved.by
        entries = [one for part in json.loads(proved.document)["blocks"] for one in part["entries"]]
        assert [one["operation"] for one in entries] in ([None], [None, None])


def test_default_proof_is_refused_if_only_the_held_amount_differs(ledger):
    ledger.transfer("ada", "bank", "5", "EUR", hold_s=600, date=day(ledger, 9))
    with pytest.raises(RejectedError, match=r"with 5\.00 held, .* with 0\.00 held"):
        ledger.balance_proof("ada", at=day(ledger, 0))


def test_short_proof_without_entries_warns_of_a_past_balance(ledger):
    def warns(proved):
        return "funds_not_proved" in proved.warnings

    paid, past = day(ledger, -50), day(ledger, -10)
    ledger.transfer("bank", "ada", "50000", "EUR", date=paid)
    assert warns(ledger.balance_proof("ada", at=past, by="date"))
    assert warns(ledger.statement_proof("ada", since=past, until=past))
    # These proofs show when the money was recorded, show the recorded balance, or show no money.
    assert not warns(ledger.statement_proof("ada", since=paid, until=past))
    assert not warns(ledger.balance_proof("ada", at=past, short=False))
    assert not warns(ledger.balance_proof("ada", at=None, by="date"))
    assert not warns(ledger.balance_proof("ada", at=day(ledger, 1), by="date"))
    assert not warns(ledger.balance_proof("ada", at=day(ledger, -60), by="date"))
