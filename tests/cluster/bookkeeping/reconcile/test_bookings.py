"""Double debits, payout runs and the decision `book`, with a real cluster."""

import shlex
import subprocess
from decimal import Decimal
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.reconcile.mirrored_account import (
    APRIL,
    DIFFERS,
    MARCH,
    bank,
    read,
    statuses,
)

__all__ = ["bank"]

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


def book(bank, decisions):
    """Decide and import lines, and return the options that repeat the decisions."""
    bank.report(CLOSE, DIFFERS)
    options = f"{CLOSE} {bank.decide(decisions)}"
    bank.report(options, DIFFERS)
    import_booked(bank)
    return options


def open_account(bank, name):
    return bank.ledger.open_account(f"{bank.name}:{name}", currency="EUR", floor=None).account


def run_printed(bank, result, **variables):
    """Let a shell parse the only printed command, and run that command twice."""
    (line,) = (one for one in result.stderr.splitlines() if one.startswith("  bitnexus "))
    script = line.replace("bitnexus", r"printf '%s\n'", 1)
    words = subprocess.check_output(["/bin/sh", "-c", script], env=variables, encoding="utf-8")
    first, second = (bank.command(f"{shlex.join(words.splitlines())} --json") for _ in "12")
    assert first.document == second.document
    return first.document


def postings(transfer):
    return {one["account"]: Decimal(one["amount"]) for one in transfer["postings"]}


@pytest.mark.parametrize(
    ("day", "amount", "is_same_account", "is_second"),
    [
        ("03-27", -450, True, True),
        ("03-28", -450, True, False),
        ("03-27", -451, True, False),
        ("03-27", -450, False, False),
    ],
)
def test_an_entry_that_repeats_an_import_is_a_difference(
    bank, day, amount, is_same_account, is_second
):
    bank.lines.append(("03-22", -450, "Annual fee"))
    book(bank, {"Annual fee": f"book {bank.other if is_same_account else open_account(bank, 'x')}"})
    bank.record((day, amount, "VOUCHER-7"))
    report = bank.report(CLOSE, DIFFERS if is_second else 0)
    status = "ledger_only" if is_second else "in_transit_at_end"
    assert [status, "matched"] == statuses(report)
    steps = {name: Decimal(value) for name, value in report["statement"].items() if Decimal(value)}
    assert {"ledger_balance": amount - 450, status: -amount, "bank_balance": -450} == steps


def test_a_transfer_that_is_booked_from_both_statements_is_a_difference(bank):
    bank.lines.append(("03-29", -2500, "Sweep out"))
    book(bank, {"Sweep out": f"book {bank.other}"})
    Path("in.csv").write_text("Date,Text,Amount\n2026-03-30,Sweep in,-2500.00")
    second = f"import in.csv --account {bank.other} --counter-account {bank.name} --balance none"
    bank.command(f"{second} --similar record")
    assert ["ledger_only", "matched"] == statuses(bank.report(CLOSE, DIFFERS))


@pytest.mark.parametrize("writer", ["one list", "two lists", "application"])
def test_equal_payouts_stay_in_transit(bank, writer):
    payouts = [("2026-03-27", "Payout Ada"), ("2026-03-30", "Payout Ben")]
    rows = [f"{bank.other},{bank.name},50,{day},{memo}" for day, memo in payouts]
    bank.lines.append(("03-27", -50, "Payout Ada"))
    files = {"one list": ["\n".join(rows)], "two lists": rows}.get(writer, [])
    for text in files:
        column = "reference" if writer == "two lists" else "memo"
        Path("list.csv").write_text(f"from,to,amount,date,{column}\n{text}")
        bank.command("import list.csv")
    for day, memo in () if files else payouts:
        bank.ledger.transfer(bank.other, bank.name, "50", "EUR", date=day, memo=memo)
    assert "reconciled, with 1 item in transit (50.00 EUR), as of" in bank.run(CLOSE).stdout


@pytest.mark.parametrize(("flag", "sign"), [("--mirrored", 1), ("--not-mirrored", -1)])
def test_a_line_with_a_fee_is_booked_gross_also_in_the_next_month(bank, flag, sign):
    header, fees = "Date,Reference,Amount,Fee\n", open_account(bank, "card fees")
    Path("3.csv").write_text(f"{header}2026-03-06,ch_5502,800.00,23.45\n2026-03-07,fee_1,0,2.00")
    Path("4.csv").write_text(header)
    options = f"--account {bank.name} --fee Fee --unsigned credit {flag} --closing-balance 774.55"
    march = bank.command(f"reconcile 3.csv {options} {CLOSE} --bank-only a.csv --json", DIFFERS)
    assert ["fee_1"] == [row["reference"] for row in read("a.csv")]
    assert "net of a fee of 23.45" in march.stderr
    for only in ("ACCOUNT", "FEE_ACCOUNT"):
        with pytest.raises(subprocess.CalledProcessError):  # The shell names the unset variable.
            run_printed(bank, march, **{only: fees})
    bank.command(f"import a.csv --account {bank.name} --counter-account '{fees}'")
    Path("3.json").write_text(march.stdout)
    key = march.document["items"][0]["bank"][0]["key"]
    Path("d.csv").write_text(f"key,decision\n{key},book {bank.other}")
    line = f"reconcile 4.csv {options} {APRIL} --previous 3.json --decisions d.csv"
    april = bank.command(f"{line} --bank-only b.csv", DIFFERS)
    assert [] == read("b.csv")
    booked = run_printed(bank, april, FEE_ACCOUNT=fees)
    assert booked == run_printed(bank, march, FEE_ACCOUNT=fees, ACCOUNT=bank.other)
    amounts = {bank.name: "-776.55", bank.other: "800", fees: "-23.45"}
    assert {name: sign * Decimal(text) for name, text in amounts.items()} == postings(booked)
    assert (None, "") == (booked["memo"], bank.command(line).stderr)


def test_a_line_of_a_locked_month_is_booked_in_the_open_month(bank, request):
    memo = "O'Neil $(echo x) `echo y`\u00a0$HOME"
    bank.lines += [("03-31", 640, memo), ("04-01", -4, "Fee")]
    bank.report(CLOSE, DIFFERS)
    Path("last.json").rename("march.json")
    bank.ledger.lock_period("2026-03-31")
    request.addfinalizer(lambda: bank.ledger.lock_period(None))
    april = f"{APRIL} --confirm-amounts --previous march.json"
    bank.report(april, DIFFERS)
    april += " " + bank.decide(dict.fromkeys((memo, "Fee"), f"book {bank.other}"))
    result = bank.run(f"{april} --bank-only new.csv", DIFFERS)
    assert "through 2026-03-31 are locked" in result.stderr
    assert "1 recorded" in bank.command(f"import new.csv --account {bank.name} --from book").stdout
    booked = run_printed(bank, result)
    assert ("2026-04-01", memo.replace("\u00a0", " ")) == (booked["date"], booked["memo"])
    assert {bank.name: -640, bank.other: 640} == postings(booked)
    assert "write `accept`" in bank.run(april, DIFFERS).stderr
    bank.report(april, DIFFERS)
    bank.decide({memo: "accept"})
    bank.report(april)


def test_a_booking_that_is_changed_after_its_import_prints_the_correction(bank):
    bank.lines += [("03-20", -4, "Fee")] * 2
    options, right = book(bank, {"Fee": f"book {bank.other}"}), open_account(bank, "fees")
    assert "" == bank.run(options).stderr
    decided = Path("decided.csv")
    decided.write_text(decided.read_text().replace(f"book {bank.other}", f"book {right}", 1))
    result = bank.run(options)
    assert f"already booked to '{bank.other}', so `book {right}` has no effect" in result.stderr
    run_printed(bank, result)
    assert [-4, -4] == [bank.ledger.account(name).balance for name in (bank.other, right)]
