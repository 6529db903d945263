"""The in-memory ledger under freezegun and time-machine."""

import asyncio
import datetime as dt
import subprocess
import sys
from functools import partial

import freezegun
import pytest
import time_machine

from bitnexus import encode_exact
from bitnexus.testing import AsyncMemoryLedger, MemoryLedger
from tests.node.payment_books import fund

PAST, FUTURE = (dt.datetime(year, 1, 31, 12, tzinfo=dt.UTC) for year in (2025, 2125))
HOUR = dt.timedelta(hours=1)
CLOCKS = {
    "freezegun": freezegun.freeze_time,
    "freezegun-ticking": partial(freezegun.freeze_time, tick=True),
    "freezegun-real-asyncio": partial(freezegun.freeze_time, real_asyncio=True),
    "time-machine": partial(time_machine.travel, tick=False),
    "time-machine-ticking": time_machine.travel,
}
FIRST_IMPORT = """
import datetime, freezegun
with freezegun.freeze_time("2025-01-31"):
    from bitnexus.testing import MemoryLedger
    ledger = MemoryLedger()
    ledger.open_account("bank", currency="EUR", floor=None)
    ledger.open_account("shop", currency="EUR")
    print(ledger.transfer("bank", "shop", "1", "EUR").date)
ledger.transfer("bank", "shop", "1", "EUR", date=datetime.date(2025, 2, 1))
print(len(next(ledger.statement("shop", since=datetime.date(2025, 2, 1))).rows))
"""


@pytest.fixture(params=CLOCKS)
def freeze(request):
    return CLOCKS[request.param]


def test_frozen_times_are_encoded_like_real_times(freeze):
    with freeze(PAST):
        now = dt.datetime.now(dt.UTC).replace(minute=0, second=0, microsecond=0)
        assert b'["2025-01-31","2025-01-31T12:00:00Z"]' == encode_exact([now.date(), now])
    with pytest.raises(TypeError, match="complex"):
        encode_exact(1j)


def hold(ledger, hours):
    return ledger.transfer("ada", "shop", "1", "EUR", hold_s=3600 * hours)


def statuses(ledger, holds):
    return [ledger.get_transfer(one.id).status for one in holds]


@pytest.mark.parametrize("moment", [PAST, FUTURE])
def test_a_ledger_from_a_fixture_records_the_frozen_date(freeze, moment, caplog):
    with MemoryLedger() as ledger, freeze(moment):
        now = dt.datetime.now(dt.UTC)
        paid = fund(ledger).transfer(
            "ada", "shop", "1", "EUR", date=now.date(), valid_until=now + HOUR
        )
        assert moment.date() == paid.recorded_at.date()
        assert paid.id == next(ledger.entries("shop", since=now, until=now.date())).transfer
        assert "posted" == ledger.decision_proof(paid.id, account="shop").outcome
        assert [paid] == list(next(ledger.events(paid.index)).transfers)
    assert "backward" not in caplog.text


def test_holds_expire_after_the_clock_has_moved_backward(freeze, caplog):
    with fund(MemoryLedger()) as ledger:
        with freeze(PAST) as clock:
            holds = [hold(ledger, hours) for hours in (1, 2, 24)]
            ledger.advance(seconds=3600)
            assert ["expired", "held", "held"] == statuses(ledger, holds)
            clock.move_to(PAST + 2 * HOUR)
            assert ["expired", "expired", "held"] == statuses(ledger, holds)
        assert ["expired", "expired", "held"] == statuses(ledger, holds)
    assert 1 == caplog.text.count("set the clock before the ledger's first call")


def test_the_async_ledger_follows_the_clock(freeze):
    async def run(clock):
        async with AsyncMemoryLedger() as ledger:
            await ledger.open_account("ada", currency="EUR", floor=None)
            await ledger.open_account("shop", currency="EUR")
            holds = await asyncio.gather(*(hold(ledger, hours) for hours in (1, 3) * 10))
            clock.move_to(PAST + 2 * HOUR)
            return [(await ledger.get_transfer(one.id)).status for one in holds]

    with freeze(PAST) as clock:
        assert ["expired", "held"] * 10 == asyncio.run(run(clock))


def test_the_first_import_can_be_under_freezegun():
    output = subprocess.check_output([sys.executable, "-c", FIRST_IMPORT], text=True, timeout=300)
    assert ["2025-01-31", "1"] == output.split()
