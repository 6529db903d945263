"""Double debits, payout runs and the decision `book`, with a real cluster."""

from pathlib import Path

import pytest

from bitnexus.node.process.errors import ExitCode
from tests.cluster.bookkeeping.reconcile.test_open_items import (
    APRIL,
    DIFFERS,
    MARCH,
    bank,
    read,
    statuses,
)
from tests.node.books_thread import command, served

__all__ = ["bank", "command", "served"]
pytestmark = pytest.mark.cluster

CLOSE = f"{MARCH} --confirm-amounts"


def import_booked(bank, options="", code=0):
    line = f"import {bank.runs}-new.csv --account {bank.name} --from book {options}"
    return bank.command(line, code)


@pytest.mark.parametrize("next_rent", ["03-27", "04-01"])
def test_a_double_debit_does_not_match_the_next_rent(bank, next_rent):
    bank.record(("03-01", -1500, "LEASE-4711"), (next_rent, -1500, "LEASE-4711"))
    bank.lines += [("03-02", -1500, "Rent LEASE-4711"), ("03-03", -1500, "Again LEASE-4711")]
    assert "paid before its entry:" in bank.run(CLOSE, DIFFERS).stdout
    bank.report(CLOSE, DIFFERS)
    for decision in ("reject", f"book {bank.other}"):
        options = f"{CLOSE} {bank.decide({'Again LEASE-4711': decision})}"
        bank.report(options, DIFFERS)
    assert ["Again LEASE-4711"] == bank.offered()
    import_booked(bank, "--similar record")
    assert 2 == statuses(bank.report(options)).count("matched")


def test_a_booked_double_debit_keeps_its_import_when_the_next_rent_is_recorded(bank):
    bank.record(("03-01", -1500, "LEASE-4711"))
    bank.lines += [("03-02", -1500, "LEASE-4711"), ("03-12", -1500, "Again LEASE-4711")]
    bank.report(CLOSE, DIFFERS)
    options = f"{CLOSE} {bank.decide({'Again LEASE-4711': f'book {bank.other}'})}"
    bank.report(options, DIFFERS)
    import_booked(bank)
    bank.record(("04-01", -1500, "LEASE-4711"))
    assert ["matched"] * 2 == statuses(bank.report(options))


def test_only_an_entry_after_the_period_and_the_transit_days_needs_acceptance(bank):
    bank.record(("04-01", 10, "INV-1"), ("04-01", 20, "INV-2"), ("03-31", 30, "INV-3"))
    bank.lines += [("03-26", 10, "INV-1"), ("03-27", 20, "INV-2"), ("03-02", 30, "INV-3")]
    assert ["ambiguous", "in_transit_at_end", "matched"] == statuses(bank.report(CLOSE, DIFFERS))
    bank.report(f"{CLOSE} {bank.decide({'INV-1': 'accept'})}")
    assert ["in_transit_at_start"] * 2 == statuses(bank.report(f"{APRIL} --previous last.json"))


@pytest.mark.parametrize("day", ["03-10", "03-29", "04-02", "05-20"])
def test_a_line_with_the_sum_of_a_days_payouts_waits_for_a_decision(bank, day):
    bank.record((day, -812, "PO-1"), (day, -377, "PO-2"), (day, 40, "INV-1"))
    bank.lines += [("03-30", -1189, "SEPA batch"), (day, 40, "INV-1")]
    item = bank.report(CLOSE, DIFFERS)["items"][0]
    assert ("ambiguous", 2, []) == (item["status"], len(item["ledger"]), bank.offered())
    bank.report(f"{CLOSE} {bank.decide({'SEPA batch': 'accept'})}")
    bank.report(f"{APRIL} --previous last.json")


def test_a_run_is_found_among_a_short_and_a_garbled_payment_of_its_day(bank):
    bank.record(*(("03-29", -amount, f"PO-{amount}") for amount in (812, 377, 50, 60)))
    bank.lines += [("03-30", -1189, "Batch"), ("03-30", -48, "PO-50"), ("03-30", -60, "PO-06")]
    assert ["ambiguous", "ambiguous", "amount_differs"] == statuses(bank.report(CLOSE, DIFFERS))


def test_a_note_ends_when_a_new_entry_splits_a_suggested_run(bank):
    bank.record(("03-10", -812, "PO-1"), ("03-10", -377, "PO-2"))
    bank.lines.append(("03-11", -1189, "Batch"))
    bank.report(CLOSE, DIFFERS)
    options = f"{CLOSE} {bank.decide({'PO-1': 'explain asked the bank'})}"
    bank.report(options)
    bank.record(("03-10", -5, "PO-3"))
    assert [False] * 4 == [one["explained"] for one in bank.report(options, DIFFERS)["items"]]


def test_one_import_books_each_marked_line_to_its_account(bank):
    accounts = {"Total fees": "4970", "=Interest": "Zinsen,  März"}
    bank.lines += [("03-30", -4, "Total fees"), ("03-31", 2, "=Interest"), ("03-31", 9, "Wire")]
    bank.report(CLOSE, DIFFERS)
    assert (3, False) == (len(bank.offered()), "book" in read("1-new.csv")[0])
    marks = bank.decide({"Total fees": "Book: 4970", "'=Interest": "book Zinsen,  März"})
    bank.report(f"{CLOSE} {marks}", DIFFERS)
    bank.run(f"{CLOSE} --decisions 2.csv -o 2.xlsx", DIFFERS)
    bank.report(f"{CLOSE} --decisions 2.xlsx", DIFFERS)
    bank.ledger.open_account("4970", currency="EUR", floor=None)
    error = import_booked(bank, code=ExitCode.NOT_FOUND).error
    assert "März' in row 3; nothing was recorded" in error
    assert 0 == bank.ledger.account(bank.name).balance
    bank.ledger.open_account(accounts["=Interest"], currency="EUR", floor=None)
    import_booked(bank)
    assert [-4, 2] == [bank.ledger.account(name).balance for name in accounts.values()]
    assert "warning" not in bank.run(f"{CLOSE} {marks}", DIFFERS).stderr
    assert bank.report(CLOSE, DIFFERS) == bank.report(f"{CLOSE} {marks}", DIFFERS)
    assert [] == bank.offered()
    assert "0 recorded" in import_booked(bank).stdout


@pytest.mark.parametrize("day", ["04-03", "05-08"])
def test_an_ambiguous_line_is_booked_only_with_a_rejection(bank, day):
    bank.record((day, 250, "INV-2"))
    bank.lines.append(("03-05", 250, "Garage"))
    bank.report(CLOSE, DIFFERS)
    booking = {"Garage": f"book {bank.other}"}
    result = bank.run(f"{CLOSE} {bank.decide(booking)} --bank-only none.csv", DIFFERS)
    assert "row 5: `book` does not apply" in result.stderr
    assert [] == read("none.csv")
    options = f"{CLOSE} {bank.decide(booking | {'INV-2': 'reject'})}"
    bank.report(options, DIFFERS)
    import_booked(bank)
    assert (
        bank.report(options)["statement"] == bank.report(f"{CLOSE} --decisions 2.csv")["statement"]
    )


def test_a_line_without_a_memo_matches_its_import(bank):
    Path("bank.csv").write_text(f"Date,Payer,Text,Amount\n2026-03-03,{'Rossi ' * 12},,-49.00")
    line = f"reconcile bank.csv --account {bank.name} --mirrored {CLOSE}"
    bank.command(f"{line} --bank-only new.csv", DIFFERS)
    bank.command(f"import new.csv --account {bank.name} --counter-account {bank.other}")
    bank.command(line)


def test_an_invalid_booking_names_its_row(bank):
    bank.record(("03-02", 7, "INV-1"))
    bank.lines += [("03-31", -4, "Fee")] * 2
    bank.report(CLOSE, DIFFERS)
    first, second, entry = (row["key"] for row in read("1.csv") if row["key"])
    for row, text in {
        f"{first},book": "'book' is not a decision",
        f"{entry},book fees": "`book` applies only to a line of the bank",
        f"{second},book fees": f"the line with the key '{first}' is identical",
    }.items():
        Path("bad.csv").write_text(f"key,decision\n{row}\n")
        assert f"row 2: {text}" in bank.run(f"{CLOSE} --decisions bad.csv", ExitCode.INPUT).error


@pytest.mark.parametrize("second", ["03-30", "04-02", "--again"])
def test_a_booked_line_that_is_recorded_again_is_not_in_transit(bank, second):
    bank.lines.append(("03-29", 500, "Payment INV-55"))
    bank.report(CLOSE, DIFFERS)
    options = f"{CLOSE} {bank.decide({'Payment INV-55': f'book {bank.other}'})}"
    bank.report(options, DIFFERS)
    import_booked(bank)
    if second == "--again":
        import_booked(bank, second)
    else:
        bank.record((second, 500, "INV-55"))
    item = bank.report(options, DIFFERS)["items"][0]
    assert ("ledger_only", "-500.00") == (item["status"], item["difference"])
    bank.ledger.reverse(item["ledger"][0]["transfer"], date="2026-03-31")
    bank.report(options)


def test_a_double_debit_does_not_shift_weekly_lines_to_the_next_entries(bank):
    bank.record(*((day, -300, "LEASE-4711") for day in ("03-14", "03-21", "03-28", "04-04")))
    bank.lines += [(day, -300, "LEASE-4711") for day in ("03-16", "03-23", "03-30")]
    bank.report(CLOSE)
    bank.lines.append(("03-17", -300, "Again LEASE-4711"))
    assert ["ambiguous"] == statuses(bank.report(CLOSE, DIFFERS))
    bank.report(f"{CLOSE} {bank.decide({'Again LEASE-4711': 'reject'})}", DIFFERS)
    options = f"{CLOSE} {bank.decide({'Again LEASE-4711': f'book {bank.other}'})}"
    bank.report(options, DIFFERS)
    import_booked(bank, "--similar record")
    bank.report(options)


def test_a_counter_account_does_not_override_the_booked_accounts(bank):
    bank.lines.append(("03-31", -4, "Fee"))
    bank.report(CLOSE, DIFFERS)
    bank.report(f"{CLOSE} {bank.decide({'Fee': 'book fees'})}", DIFFERS)
    line = f"import 2-new.csv --account {bank.name} --counter-account {bank.other}"
    assert "Pass `--from book`" in bank.command(line, ExitCode.USAGE).error
    assert 0 == bank.ledger.account(bank.name).balance
