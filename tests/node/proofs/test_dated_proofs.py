"""Statement and balance proofs by booking date."""

import json

import pytest

from bitnexus import PaymentError, ProofError, verify_payment
from tests.node.cli_stage import run
from tests.node.payment_books import misdated_days
from tests.node.proofs.bank import lines
from tests.node.proofs.payments_bank import by_date
from tests.node.proofs.tampering import DATED, INFLATED, NOVEMBER, edited, tampered_dated_statements
from tests.support.own_cluster import trusting, verify_decision, verify_statement

TAMPERED = tampered_dated_statements()


def verified(pages):
    return verify_statement(lines(pages), cluster_id=DATED.cluster_id)


@pytest.mark.parametrize("limit", [1, 100])
def test_entries_have_the_balances_of_the_booking_order(limit):
    proved = verified(by_date(DATED, *NOVEMBER, limit=limit))
    rows = [(one.date, str(one.state.balance), str(one.state.held)) for one in proved.entries]
    assert [
        ("2025-11-01", "50.00", "0.00"),
        ("2025-11-10", "50.00", "15.00"),
        ("2025-11-10", "47.00", "12.00"),
        ("2025-11-15", "-53.00", "12.00"),
        ("2025-11-30", "647.00", "12.00"),
    ] == rows
    assert ("date", *NOVEMBER) == (proved.by, proved.from_date, proved.to_date)
    assert ("50.00", "647.00") == (str(proved.opening_balance), str(proved.closing_balance))


@pytest.mark.parametrize(
    ("day", "balance"),
    [("2025-10-30", "0.00"), ("2025-10-31", "50.00"), ("2025-12-17", "1647.00"), (None, "1647.00")],
)
def test_holder_who_moves_the_period_gets_the_true_balance_of_that_day(day, balance):
    pages = by_date(DATED, None, "2025-11-30", balance_only=True)
    proved = verified(edited(pages, "0.booking.to_date", day))
    assert (balance, []) == (str(proved.closing_balance), proved.entries)


@pytest.mark.parametrize("last", ["2025-11-14", "2025-11-30", "2025-12-01", None])
@pytest.mark.parametrize("size", [6, 7])
def test_whole_history_shows_its_lock_but_is_never_locked(last, size):
    proved = verified(by_date(DATED, None, last, lock="lock", size=size))
    assert "2025-11-30" == proved.lock.through
    assert not proved.locked


@pytest.mark.parametrize("name", TAMPERED)
def test_tampered_proof_is_rejected(name):
    text, field = TAMPERED[name]
    with pytest.raises(ProofError) as caught:
        verify_statement(text, cluster_id=DATED.cluster_id)
    assert field == caught.value.field


def test_proof_withholds_the_metadata_of_the_account_and_is_no_payment():
    (page,) = by_date(DATED, *NOVEMBER)
    assert b"gold".hex() in json.dumps(DATED.statement("ada"))
    assert b"gold".hex() not in json.dumps(page)
    with pytest.raises(PaymentError, match="statement"):
        verify_payment(json.dumps(page), "ada", "700", "EUR", cluster_id=DATED.cluster_id)


@pytest.mark.parametrize(
    ("bank", "period", "codes"),
    [
        (INFLATED, NOVEMBER, ["balance_never_held", "future_transfer"]),
        pytest.param(INFLATED, (None, None), ["balance_never_held", "future_transfer"], id="a row"),
        pytest.param(DATED, NOVEMBER, ["balance_never_held", "recorded_late"], id="below zero"),
        (DATED, ("2025-12-01", "2025-12-17"), []),
        (DATED, ("2025-12-01", "2025-12-18"), ["future_period"]),
        (DATED, ("2025-12-18", None), ["future_period"]),
    ],
)
def test_misleading_dates_cause_warnings(bank, period, codes):
    proved = verified(by_date(bank, *period))
    assert codes == list(proved.warnings)
    assert ("0.37" if bank is INFLATED else "1647.00") == str(proved.recorded_balance)


def test_payment_that_is_dated_after_its_block_causes_a_warning():
    proofs = [json.dumps(INFLATED.decision(name)) for name in ("forth0", "rest", "back0")]
    assert [[], [], ["future_transfer"]] == [list(verify_decision(one).warnings) for one in proofs]
    assert ["future_transfer"] == list(verified(INFLATED.statement("ada")).warnings)


def test_recorded_closing_balance_equals_the_balance_by_recording_time(memory_ledger):
    found = set()
    for day in misdated_days(memory_ledger):
        actual = memory_ledger.balance_proof("ada", at=day, by="time")
        expected = None if actual.to_us is None else actual.closing_balance
        balance = memory_ledger.balance_proof("ada", at=day, by="date", short=False)
        statement = memory_ledger.statement_proof(
            "ada", since=day, until=day, by="date", short=False
        )
        assert expected == balance.recorded_closing_balance == statement.recorded_closing_balance
        found.add(expected)
    assert {0, None} < found


@pytest.mark.parametrize(
    ("day", "balance", "text"),
    [
        ("2025-12-16", "0.00", "was 0.00 EUR at the end of 2025-12-16 (UTC), and 1647.00 EUR at"),
        ("2025-12-17", None, "does not show the recorded balance at the end of 2025-12-17"),
        (None, None, "was 1647.00 EUR at the proof's last block. Blocks after"),
    ],
)
def test_command_shows_the_recorded_closing_balance(tmp_path, day, balance, text):
    file = tmp_path / "proof.jsonl"
    file.write_text(lines(by_date(DATED, None, day, balance_only=True)))
    assert text in run("proof", "verify", file, trusting(file)).stdout
    assert (
        balance
        == run("proof", "verify", file, trusting(file), "--json").document[
            "recorded_closing_balance"
        ]
    )
