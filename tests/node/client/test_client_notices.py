"""A client warns once if it selects a day by recording time, and the booking dates differ."""

import re

import pytest

from bitnexus.testing import MemoryLedger

DAY = "2020-03-31"
READS = {
    "account": lambda ledger, at, **by: ledger.account("loan", at=at, **by),
    "trial_balance": lambda ledger, at, **by: ledger.trial_balance(at=at, page_size=1, **by),
    "trial_balance_page": lambda ledger, at, **by: ledger.trial_balance_page(at=at, **by),
    "entries": lambda ledger, at, **by: list(ledger.entries("loan", until=at, page_size=1, **by)),
    "statement": lambda ledger, at, by="time": list(
        ledger.statement("loan", until=at, page_size=1, by=by)
    ),
    "balance_proof": lambda ledger, at, **by: ledger.balance_proof("loan", at=at, **by),
    "statement_proof": lambda ledger, at, **by: ledger.statement_proof("loan", until=at, **by),
}


@pytest.fixture(scope="module")
def books():
    """Three loans of 1.00 are recorded today, and are booked on 2999-12-31."""
    with MemoryLedger() as ledger:
        ledger.open_account("bank", currency="EUR")
        ledger.open_account("loan", currency="EUR", floor=None, ceiling=0)
        for _ in range(3):
            ledger.transfer("loan", "bank", "1.00", "EUR", date="2999-12-31")
        yield ledger


@pytest.fixture
def ledger(books):
    with books.client(may=["read"]) as client:
        yield client


@pytest.mark.parametrize("name", READS)
def test_a_client_warns_once_and_logs_no_account_or_figure(ledger, caplog, name):
    READS[name](ledger, "2999-01-01")
    (record,) = caplog.records
    for read in READS.values():
        read(ledger, "2999-01-01")
    assert [record] == caplog.records
    assert ("bitnexus", "WARNING") == (record.name, record.levelname)
    assert re.fullmatch(r'\D*selected by recording time\D*by="date"\D*', record.message)
    assert "loan" not in record.message
    assert "at the end of 2999-01-01 is 0.00 EUR" in ledger.account("loan", at="2999-01-01").notice


@pytest.mark.parametrize("name", READS)
def test_a_booking_date_a_time_and_equal_figures_cause_no_warning(ledger, caplog, name):
    READS[name](ledger, "2999-01-01", by="date")
    READS[name](ledger, "2999-01-01T23:59:59.999999Z")
    if name != "trial_balance":  # a node compares only a trial balance that has one page
        READS[name](ledger, "2999-12-31")
    assert [] == caplog.messages


def test_a_ceiling_applies_to_the_current_balance(memory_ledger):
    memory_ledger.open_account("bank", currency="EUR")
    memory_ledger.open_account("loan", currency="EUR", floor=None, ceiling=0)
    memory_ledger.transfer("loan", "bank", "5.00", "EUR", date="2020-04-01")
    memory_ledger.transfer("bank", "loan", "5.00", "EUR", date=DAY)
    assert 5 == memory_ledger.account("loan", at=DAY, by="date").balance
    assert -5 == memory_ledger.account("bank", at=DAY, by="date").balance


def test_a_command_prints_the_notice_and_logs_nothing(served, command, caplog):
    bank, ada, _ = served.open()
    command(f"transfer {bank} {ada} 1.00 EUR --date 2999-12-31")
    for words in (f"balance {ada} --at", f"statement {ada} --to", "trial-balance --at"):
        assert 1 == command(f"{words} 2999-01-01 --by time").stderr.count("pass by=date")
    assert "recording time" not in caplog.text
