"""`reconcile --previous`, `--decisions` and the workbook, with a real cluster."""

import cProfile
import csv
import datetime as dt
import json
import re
import subprocess
import zipfile
from decimal import Decimal
from pathlib import Path

import pytest
import xlsxwriter
from python_calamine import CalamineWorkbook

from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.reconcile.mirrored_account import (
    APRIL,
    DIFFERS,
    MARCH,
    MAY,
    as_csv,
    bank,
    read,
    statuses,
)
from tests.programs import require_program

__all__ = ["bank"]


def open_items(report):
    """Return the status and the age of each open item, by its first reference or memo."""
    return {
        (one["ledger"] + one["bank"])[0]["reference"] or one["bank"][0]["memo"]: (
            one["status"],
            one["age"],
        )
        for one in report["items"]
        if one["age"] is not None
    }


@pytest.mark.parametrize("has_balance", [True, False])
def test_open_items_age_until_they_clear(bank, has_balance):
    bank.record(("03-09", 7777, "INV-18"), ("03-29", 1348, "INV-19"), ("03-30", 310, "INV-20"))
    bank.lines += [("03-20", -4, "Fee"), ("04-01", 310, "INV-20"), ("05-15", 7777, "INV-18")]
    bank.report(MARCH, DIFFERS, has_balance=has_balance)
    april = bank.report(f"{APRIL} --previous last.json", DIFFERS, has_balance=has_balance)
    expected = {"INV-18": ("ledger_only", 52), "INV-19": ("ledger_only", 32)}
    assert expected | {"Fee": ("bank_only", 41)} == open_items(april)
    bank.command(f"import 2-new.csv --account {bank.name} --counter-account {bank.other}")
    may = bank.report(f"{MAY} --previous last.json", DIFFERS, has_balance=has_balance)
    assert ({"INV-19": ("ledger_only", 63)}, []) == (open_items(may), bank.offered())
    assert not Decimal(may["statement"].get("unexplained", 0))


@pytest.mark.parametrize(
    ("entry", "line", "has_balance", "expected"),
    [
        ("04-05", "03-31", True, ["in_transit_at_end"]),
        ("04-06", "03-31", True, ["ambiguous"]),
        ("03-31", "03-31", True, ["matched"]),
        ("03-01", "03-01", True, ["matched"]),
        ("03-27", "04-01", True, ["in_transit_at_end"]),
        ("03-26", "04-01", True, ["ledger_only"]),
        ("02-24", "03-01", False, ["in_transit_at_start"]),
        ("02-23", "03-01", False, ["ambiguous"]),
        ("01-24", "03-01", True, ["in_transit_at_start"]),
        ("01-23", "03-01", True, ["ambiguous"]),
    ],
)
def test_the_edges_of_the_period_and_of_its_window(bank, entry, line, has_balance, expected):
    bank.record((entry, 50, "INV-1"))
    bank.lines.append((line, 50, "INV-1"))
    code = 0 if expected[0].startswith(("in_transit", "matched")) else DIFFERS
    assert expected == statuses(bank.report(MARCH, code, has_balance=has_balance))


def test_a_nightly_run_keeps_decisions_and_never_matches_a_cleared_entry_again(bank):
    bank.record(("03-02", 49, "INV-1"), ("03-09", 70, "INV-2"), ("03-04", 30, "INV-3"))
    bank.lines += [("03-03", 49, "INV-1"), ("03-10", 70, "Ada"), ("03-05", 30, "Stranger")]
    night = "--confirm-amounts --from 2026-03-{:02} --to 2026-03-{}".format
    bank.report(night(1, 20), DIFFERS)
    marks = bank.decide({"Ada": "accept", "Stranger": "reject"})
    bank.report(f"{night(1, 20)} {marks}", DIFFERS)
    bank.lines.append(("03-21", 49, "INV-1"))
    for first in (4, 5, 10, 11):
        report = bank.report(f"{night(first, 21)} --previous last.json", DIFFERS)
        assert ["Stranger", "INV-1"] == bank.offered()
        assert ("ledger_only", 17) == open_items(report)["INV-3"]
        assert (3, "0.00") == (len(open_items(report)), report["statement"]["unexplained"])


def test_reversals_and_backdated_entries_join_the_open_items(bank):
    (mistake,) = bank.record(("03-09", 33, "INV-1"))
    bank.report(MARCH, DIFFERS)
    bank.ledger.reverse(mistake.id, date="2026-04-20")
    bank.record(("01-02", 5, "OLD-1"), ("03-31", -5, "OLD-2"))
    april = bank.report(f"{APRIL} --previous last.json", DIFFERS)
    assert {"OLD-1": ("ledger_only", 118), "OLD-2": ("ledger_only", 30)} == open_items(april)
    again = f"{APRIL} --previous last.json {bank.decide({'OLD-1': 'pair', 'OLD-2': 'Pair'})}"
    assert ["reversed"] * 3 == statuses(bank.report(again))
    assert [] == statuses(bank.report(f"{MAY} --previous last.json"))


def test_an_older_entry_withholds_a_line_while_the_opening_is_unexplained(bank):
    bank.record(("01-05", 7777, "INV-1"), ("01-06", 7777, "INV-2"), ("01-07", -4, "FEE-1"))
    bank.lines += [("01-06", 7777, "INV-2"), ("01-07", -4, "Fee 1"), ("04-15", 7777, "for INV-1")]
    bank.lines += [("04-30", -4, "Fee"), ("04-30", 2, "Interest")]
    report = bank.report(APRIL, DIFFERS)
    assert (["Interest"], "-7777.00") == (bank.offered(), report["statement"]["unexplained"])
    bank.report(f"{APRIL} {bank.decide({'Fee': 'reject'})}", DIFFERS)
    assert ["Fee", "Interest"] == bank.offered()
    bank.report(f"{MAY} --previous last.json", DIFFERS)
    may = f"{MAY} --previous last.json {bank.decide({'for INV-1': 'accept'})}"
    report = bank.report(may, DIFFERS)
    assert (["Fee", "Interest"], "0.00") == (bank.offered(), report["statement"]["unexplained"])


def test_an_opening_balance_writes_off_an_unexplained_difference(bank):
    bank.record(("03-20", 50, "INV-1"))
    bank.lines += [("01-05", 7, "Forgotten"), ("03-20", 50, "INV-1")]
    bank.report(MARCH, DIFFERS)
    memo = "Opening balance correction"
    bank.ledger.transfer(bank.name, bank.other, 7, "EUR", date="2026-04-01", memo=memo)
    assert [] == statuses(bank.report(f"{APRIL} --previous last.json"))


def test_without_a_balance_or_a_report_recent_entries_cause_a_warning(bank):
    (lost,) = bank.record(("03-27", 25_000, "INV-19"))
    assert str(lost.id) in bank.run(APRIL, has_balance=False).stderr
    assert "warning" not in bank.run(MAY, has_balance=False).stderr


@pytest.mark.parametrize(
    ("change", "options", "code", "text"),
    [
        ({"account": "cash"}, APRIL, ExitCode.USAGE, "for the account cash"),
        ({"currency": "USD"}, APRIL, ExitCode.USAGE, "for the currency USD"),
        ({"cluster_id": "ab"}, APRIL, ExitCode.USAGE, "for the cluster ab"),
        ({"mirrored": False}, APRIL, ExitCode.USAGE, "opposite sign"),
        ({"read_index": 10**9}, APRIL, ExitCode.USAGE, "as of block 1000000000"),
        ({}, "--from 2026-04-02 --to 2026-04-30", ExitCode.USAGE, "`--from 2026-04-01`"),
        ({}, "--from 2026-02-28 --to 2026-04-30", ExitCode.USAGE, "starts or ends earlier"),
        ({}, "--from 2026-03-01 --to 2026-03-30", ExitCode.USAGE, "starts or ends earlier"),
        ({"items": None}, APRIL, ExitCode.INPUT, "last.json: not a report"),
    ],
)
def test_a_previous_report_must_fit(bank, change, options, code, text):
    Path("last.json").write_text(json.dumps(bank.report(MARCH) | change), encoding="utf-16")
    assert text in bank.run(f"{options} --previous last.json -o new.csv", code).error
    assert not Path("new.csv").exists()


def test_the_wrong_file_of_the_last_month_names_the_right_one(bank):
    bank.lines.append(("03-31", -4, "Fee"))
    bank.report(MARCH, DIFFERS)
    decisions = bank.decide({"Fee": "explain disputed"})
    bank.run(f"{MARCH} -o march.xlsx", DIFFERS)
    Path("empty.json").touch()
    for options, text in {
        "--previous march.xlsx": "`--previous` needs the output of `--json`",
        "--previous empty.json": "empty.json: the file is empty",
        decisions: "`--previous` carries its decisions",
        "--decisions bank.csv": "select its sheet `Open items`",
    }.items():
        assert text in bank.run(f"{APRIL} {options}", ExitCode.INPUT).error


def test_a_workbook_prints_the_statements_name_the_payer_and_the_rejected_amount(bank):
    bank.record(("03-02", 49, "INV-1"))
    Path("may & june.csv").write_text("Date,Payer,Text,Amount\n2026-03-03,Rossi,Thanks,+49.00")
    line = f"reconcile 'may & june.csv' --account {bank.name} --mirrored --confirm-amounts {MARCH}"
    bank.command(f"{line} -o 0.csv", DIFFERS)
    bank.command(f"{line} {bank.decide({'Thanks': 'reject'})} -o march.xlsx", DIFFERS)
    convert("march.xlsx", "pdf")
    words = [require_program("pdftotext"), "-layout", "saved/march.pdf", "-"]
    summary, items, _, rejections, _ = subprocess.check_output(words, text=True).split("\f")
    assert re.search(r"(?s)bank statement may & june.csv.*Page 1 of 4", summary)
    assert re.search("Thanks +Rossi", items)
    assert re.search("49.00 +INV-1 +Thanks", rejections)


@pytest.mark.parametrize("options", ["", "-o all.csv"])
def test_a_match_by_amount_waits_by_default_and_is_always_printed(bank, options):
    bank.record(("03-17", -250, "PO-49530"))
    bank.lines.append(("03-20", -250, "Unknown Ltd mandate M-7731"))
    assert ["ambiguous"] == statuses(bank.report(MARCH, DIFFERS))
    assert "--no-confirm-amounts" in bank.run(MARCH, DIFFERS).stderr
    assert "Unknown Ltd" in bank.run(f"{MARCH} --no-confirm-amounts {options}").stdout


@pytest.mark.parametrize("rejected", ["Stranger", "PO-1"])
def test_a_rejection_does_not_apply_to_an_entry_that_is_recorded_later(bank, rejected):
    bank.record(("03-10", -250, "PO-1"))
    bank.lines.append(("03-20", -250, "Stranger"))
    bank.report(MARCH, DIFFERS)
    assert [] == bank.offered()
    options = f"{MARCH} --no-confirm-amounts {bank.decide({rejected: 'reject'})}"
    assert ["bank_only", "ledger_only"] == statuses(bank.report(options, DIFFERS))
    bank.record(("03-20", -250, "BY-HAND"))
    assert ["ledger_only", "matched"] == statuses(bank.report(options, DIFFERS))


def test_the_newest_report_keeps_the_rejections_of_every_round(bank):
    bank.record(("03-19", 49, "INV-1"), ("03-02", 49, "INV-2"))
    bank.lines.append(("03-20", 49, "Stranger"))
    bank.report(f"{MARCH} --confirm-amounts", DIFFERS)
    for offered in ([], ["Stranger"]):
        marks = bank.decide({"Stranger": "reject"})
        report = bank.report(f"{MARCH} --confirm-amounts {marks}", DIFFERS)
        assert offered == bank.offered()
    bank.run(f"{MARCH} --decisions 3.csv -o 3.xlsx", DIFFERS)
    assert report == bank.report(f"{MARCH} --confirm-amounts --decisions 3.xlsx", DIFFERS)


def test_a_note_covers_its_item_until_the_item_changes(bank):
    bank.record(("03-09", 80, "INV-1"))
    bank.lines += [("03-20", -4, "Fee"), ("05-20", 80, "Stranger")]
    bank.report(MARCH, DIFFERS)
    marks = bank.decide({"INV-1": "Explain: cheque; =1", "Fee": "explain disputed"})
    assert "reconciled, with 2 explained items," in bank.run(f"{MARCH} {marks}").stdout
    assert "-80.00" == bank.report(f"{MARCH} {marks}")["statement"]["ledger_only"]
    assert [] == bank.offered()
    assert "cheque; =1" in bank.run(f"{APRIL} --previous last.json").stdout
    bank.report(f"{APRIL} --previous last.json")
    may = bank.report(f"{MAY} --previous last.json", DIFFERS)
    assert ["ambiguous"] == [one["status"] for one in may["items"] if not one["explained"]]


def test_a_payment_that_was_recorded_weeks_later_is_not_offered(bank):
    bank.record(("05-20", 900, "INV-7"))
    bank.lines += [("03-28", 900, "INV-7"), ("03-31", -4, "Fee")]
    bank.report(MARCH, DIFFERS)
    assert ["Fee"] == bank.offered()
    bank.report(f"{MARCH} {bank.decide({'INV-7': 'accept', 'Fee': 'explain disputed'})}")
    april = bank.report(f"{APRIL} --previous last.json")
    assert ("in_transit_at_end", 33) == open_items(april)["INV-7"]
    assert ["Fee"] == list(open_items(bank.report(f"{MAY} --previous last.json")))


def test_a_note_ends_when_an_entry_leaves_its_item(bank):
    (paid,) = bank.record(("03-09", 8000, "INV-1"))
    bank.lines.append(("03-10", 7998, "INV-1"))
    bank.report(MARCH, DIFFERS)
    bank.report(f"{MARCH} {bank.decide({'INV-1': 'explain a fee of 2.00'})}")
    bank.ledger.reverse(paid.id, date="2026-04-20")
    april = bank.report(f"{APRIL} --previous last.json", DIFFERS)
    assert {"INV-1": ("bank_only", 51)} == open_items(april)
    bank.report(f"{MAY} --previous last.json", DIFFERS)


def test_a_previous_report_can_be_reformatted_but_not_edited(bank):
    bank.record(("03-09", 80, "INV-1"))
    report = bank.report(MARCH, DIFFERS, has_balance=False)
    options, item = f"{APRIL} --previous last.json", report["items"][0]
    for items in ([], [item | {"status": "matched"}]):
        Path("last.json").write_text(json.dumps(report | {"items": items}))
        assert "was edited" in bank.run(options, ExitCode.USAGE, has_balance=False).error
    Path("last.json").write_text(json.dumps(report, indent=8, sort_keys=True))
    bank.run(options, DIFFERS, has_balance=False)


def test_an_unexplained_difference_does_not_end_with_a_file_without_a_balance(bank):
    bank.lines.append(("01-05", 7, "Forgotten"))
    bank.report(MARCH, DIFFERS)
    result = bank.run(f"{APRIL} --previous last.json", ExitCode.USAGE, has_balance=False)
    assert "unexplained difference of 7.00" in result.error


def test_an_overlap_without_a_balance_must_repeat_the_lines(bank):
    bank.lines.append(("03-31", -900, "Unknown Ltd"))
    bank.report(MARCH, DIFFERS, has_balance=False)
    options = "--from 2026-03-31 --to 2026-04-30 --previous last.json"
    bank.run(options, DIFFERS, has_balance=False)
    bank.lines.clear()
    assert "-900.00 on 2026-03-31" in bank.run(options, ExitCode.USAGE, has_balance=False).error


def test_reports_without_a_balance_do_not_confirm_entries_before_the_first(bank):
    bank.record(("01-10", 7777, "INV-1"), ("03-02", 49, "INV-2"))
    bank.lines += [("03-03", 49, "INV-2"), ("05-15", 7777, "INV-1"), ("05-16", 49, "Again INV-2")]
    bank.report(MARCH, has_balance=False)
    bank.report(f"{APRIL} --previous last.json", has_balance=False)
    Path("last.json").rename("april.json")
    may = f"{MAY} --previous april.json"
    bank.report(may, DIFFERS, has_balance=False)
    assert ["Again INV-2"] == bank.offered()
    marks = bank.decide({"INV-1": "accept", "Again INV-2": "explain to be refunded"})
    report = bank.report(f"{may} {marks}", has_balance=False)
    assert report == bank.report(f"{may} --decisions {bank.runs}.csv", has_balance=False)


def test_an_entry_that_has_cleared_cannot_be_paired_again(bank):
    bank.record(("03-20", 49, "INV-1"))
    bank.lines += [("03-21", 49, "INV-1"), ("04-10", 49, "Again")]
    (entry,) = bank.report(MARCH, has_balance=False)["items"][0]["ledger"]
    options = f"{APRIL} --previous last.json"
    (line,) = bank.run(f"{options} --json", DIFFERS).document["items"][0]["bank"]
    Path("bad.csv").write_text(f"key,decision\n{line['key']},pair\n{entry['key']},pair\n")
    result = bank.run(f"{options} --decisions bad.csv", ExitCode.INPUT, has_balance=False)
    assert "row 3: this entry cleared before the period" in result.error


@pytest.mark.parametrize("marked", [["Paid INV-1"], ["INV-1", "Paid INV-1"]])
def test_a_reused_note_ends_when_an_entry_leaves_its_item(bank, marked):
    paid, _ = bank.record(("03-09", 8000, "INV-1"), ("03-09", 60, "INV-2"))
    bank.lines.append(("03-10", 7998, "Paid INV-1"))
    bank.report("--from 2026-03-01 --to 2026-04-30", DIFFERS)
    marks = bank.decide(dict.fromkeys([*marked, "INV-2"], "explain asked the bank"))
    options = f"--from 2026-03-01 --to 2026-04-30 {marks}"
    assert "does not apply" not in bank.run(options).stderr
    bank.ledger.reverse(paid.id, date="2026-04-20")
    result = bank.run(options, DIFFERS)
    assert "1 difference and 1 explained item" in result.stdout
    assert re.search(r"decided.csv: row \d: the note does not apply", result.stderr)


def test_a_reused_note_ends_when_a_row_of_another_item_joins(bank):
    bank.record(("03-02", 49, "INV-1"), ("03-19", 49, "INV-2"))
    bank.lines.append(("03-20", 49, "Stranger"))
    options = f"{MARCH} --confirm-amounts"
    bank.report(options, DIFFERS)
    options += f" {bank.decide({'INV-1': 'explain cheque'})}"
    bank.lines.append(("03-21", 49, "Paid INV-2"))
    assert ["ambiguous", "matched"] == statuses(bank.report(options, DIFFERS))


@pytest.mark.parametrize(("decision", "code"), [("accept", ExitCode.INPUT), ("reject", DIFFERS)])
def test_a_reused_decision_does_not_apply_to_the_next_candidate(bank, decision, code):
    bank.record(("03-02", 49, "INV-1"), ("03-19", 49, "INV-2"))
    bank.lines.append(("03-20", 49, "Stranger"))
    bank.report(f"{MARCH} --confirm-amounts", DIFFERS)
    marks = bank.decide({"Stranger": decision})
    bank.lines.append(("03-21", 49, "Paid INV-2"))
    assert "only at the bank:" not in bank.run(f"{MARCH} --confirm-amounts {marks}", code).stdout


def test_a_handwritten_note_covers_exactly_the_rows_that_have_it(bank):
    (cheque,) = bank.record(("03-09", 700, "INV-1"))
    (entry,) = bank.report(MARCH, DIFFERS)["items"][0]["ledger"]
    options, rows = (
        f"{MARCH} --decisions notes.csv",
        f"key,decision\n{entry['key']},explain known\n",
    )
    Path("notes.csv").write_text(rows)
    bank.run(options)
    bank.lines.append(("03-30", 70, "Paid INV-1"))
    result = bank.run(f"{options} --json", DIFFERS)
    (line,) = result.document["items"][0]["bank"]
    assert line["key"] in result.stderr
    Path("notes.csv").write_text(f"{rows}{line['key']},explain known\n")
    bank.run(options)
    bank.ledger.reverse(cheque.id, date="2026-03-31")
    bank.run(options, DIFFERS)


def test_one_file_rejects_a_line_and_explains_its_candidates(bank):
    bank.record(("03-18", -250, "PO-1"), ("03-19", -250, "PO-2"))
    bank.lines.append(("03-20", -250, "Stranger"))
    bank.report(MARCH, DIFFERS)
    marks = bank.decide({"Stranger": "reject", "PO-1": "explain held", "PO-2": "explain lost"})
    assert "1 difference and 2 explained items" in bank.run(f"{MARCH} {marks}", DIFFERS).stdout


def test_carried_notes_end_when_their_items_merge(bank):
    *_, mistake = bank.record(*(("03-09", amount, "RUN-1") for amount in (100, 50, 7)))
    bank.lines.append(("03-10", 150, "Batch"))
    bank.report(MARCH, DIFFERS)
    bank.report(f"{MARCH} {bank.decide({'RUN-1': 'explain late', 'Batch': 'explain unknown'})}")
    bank.ledger.reverse(mistake.id, date="2026-04-20")
    assert "ambiguous" in statuses(bank.report(f"{APRIL} --previous last.json", DIFFERS))


@pytest.mark.parametrize("text", ["Batch RUN-3", "Batch"])
@pytest.mark.parametrize(
    ("day", "has_balance"), [("05-20", True), ("01-05", True), ("01-05", False)]
)
def test_a_batch_outside_the_window_withholds_its_line(bank, monkeypatch, day, has_balance, text):
    monkeypatch.setattr("bitnexus.cluster.bookkeeping.reconcile.items.PAGE_SIZE", 2)
    bank.record((day, -100, "RUN-3"), (day, -9, "RUN-4"), (day, -50, "RUN-3"))
    bank.record(("06-20", -30, "RUN-3"))
    bank.lines += [("01-06", -9, "RUN-4")] * (day < "03")
    bank.lines += [("03-28", -150, text), ("03-31", -4, "Fee")]
    bank.report(MARCH, DIFFERS, has_balance=has_balance)
    assert ["Fee"] == bank.offered()
    marks = bank.decide({text: "accept", "Fee": "explain disputed"})
    bank.report(f"{MARCH} {marks}", has_balance=has_balance)
    bank.report(f"{APRIL} --previous last.json", has_balance=has_balance)


def test_a_distant_entry_is_in_one_item_if_lines_fit_it_and_its_batch(bank):
    bank.record(("05-20", -100, "RUN-3"), ("05-20", -50, "RUN-3"))
    bank.lines += [("03-28", -150, "Batch"), ("03-29", -50, "Stranger")]
    (item,) = bank.report(MARCH, DIFFERS)["items"]
    assert (2, 2) == (len(item["bank"]), len(item["ledger"]))


def test_an_open_batch_with_a_reused_reference_withholds_its_line(bank):
    bank.record(("03-02", -100, "WAGES"), ("03-02", -50, "WAGES"), ("03-30", -70, "WAGES"))
    bank.lines.append(("03-03", -150, "Batch"))
    bank.report(MARCH, DIFFERS)
    assert [] == bank.offered()


@pytest.mark.parametrize("previous", ["", "--previous april.json"])
def test_without_a_balance_an_older_entry_withholds_a_garbled_line(bank, previous):
    bank.record(("01-10", 7777, "INV-1"), ("01-31", -4, "FEE-1"))
    bank.lines += [("01-31", -4, "FEE-1"), ("05-15", 7777, "IVN-7"), ("05-31", -4, "Fee")]
    bank.report(MARCH, has_balance=False)
    bank.report(f"{APRIL} --previous last.json", has_balance=False)
    Path("last.json").rename("april.json")
    bank.report(f"{MAY} {previous}", DIFFERS, has_balance=False)
    assert [] == bank.offered()
    marks = bank.decide({"IVN-7": "accept", "Fee": "reject"})
    bank.report(f"{MAY} {previous} {marks}", DIFFERS, has_balance=False)
    assert ["Fee"] == bank.offered()


def test_the_monthly_close_reads_the_decisions_of_a_nightly_run(bank):
    bank.record(("03-09", 80, "INV-1"), ("03-20", 49, "INV-2"))
    bank.lines += [("03-21", 49, "Ada"), ("04-01", -4, "Fee")]
    bank.report("--from 2026-03-01 --to 2026-03-15", DIFFERS)
    bank.report("--confirm-amounts --from 2026-03-12 --to 2026-04-02 --previous last.json", DIFFERS)
    decisions = {"INV-1": "explain cheque", "Ada": "accept"}
    options = f"{MARCH} --confirm-amounts {bank.decide(decisions | {'Fee': 'explain disputed'})}"
    assert "row 5: no line or entry" in bank.run(options, ExitCode.INPUT).error
    bank.decide(decisions)
    bank.run(options)


@pytest.fixture
def undecided(bank):
    """A month with a suggestion, a short payment and a fee. Returns their keys."""
    bank.record(("03-09", 80, "INV-41290"), ("03-12", 60, "INV-41300"))
    bank.lines += [
        ("03-10", 80, "Müller INV-41920"),
        ("03-13", 58, "INV-41300"),
        ("03-14", 2, "Rest"),
    ]
    bank.lines.append(("03-31", -4, "Fee"))
    bank.report(MARCH, DIFFERS)
    return {row["bank"] or f"ledger {row['ledger']}": row["key"] for row in read("1.csv")}


def test_the_variants_of_a_csv_file_decide_alike(bank, undecided):
    decisions = {"80.00": "accept", "-4.00": "explain Gebühr, disputed"}
    decisions |= dict.fromkeys(("58.00", "2.00", "ledger 60.00"), "pair 1")
    rows = [("key", "decision"), *((undecided[name], text) for name, text in decisions.items())]
    plain = as_csv(rows)
    loose = [("Decision ", "", "KEY"), (), *((f" {b} ", "", a.lower()) for a, b in rows[:0:-1])]
    variants = [
        plain.encode(),
        as_csv(rows, delimiter="\t").encode("utf-16"),
        f"sep=;\n{as_csv(rows, delimiter=';', quoting=csv.QUOTE_ALL)}".encode(),
        f"Decisions for March\n\n{as_csv(loose, delimiter=';')}".encode("utf-8-sig"),
    ]
    for variant in variants:
        Path("decided.csv").write_bytes(variant)
        report = bank.report(f"{MARCH} --decisions decided.csv")
        assert "Gebühr, disputed" == report["items"][0]["bank"][0]["note"]
    assert report == bank.report(f"{MARCH} --decisions {bank.runs}.csv")


def test_a_file_in_a_code_page_is_refused(bank, undecided):
    rows = f"key,decision,memo\n{undecided['-4.00']},explain disputed,Müller\n"
    Path("decided.csv").write_text(rows, "cp1252")
    error = bank.run(f"{MARCH} --decisions decided.csv", ExitCode.INPUT).error
    assert "line 2: byte 0xfc is not UTF-8 text. Save the file as .xlsx or as UTF-8" in error


def test_an_invalid_decision_names_its_row(bank, undecided):
    fee, short, paid = (undecided[name] for name in ("-4.00", "58.00", "80.00"))
    for rows, text in {
        "BNOTHERE,accept": "row 2: no line or entry of this reconciliation has the key 'BNOTHERE'",
        f"{fee},\n{paid},yes": "row 3: 'yes' is not a decision",
        f"{fee},explain": "row 2: 'explain' is not a decision",
        ",accept": "row 2: the decision 'accept' has no key",
        f"{paid},accept\n{paid},reject": "row 3: row 2 has another decision",
        f"{fee},accept": "row 2: this item has no match",
        f"{short},accept\n{fee},": "row 2: the file lacks a row",
        f"{fee},pair a\n{short},pair A": "row 3; row 2: the bank's amounts of this pair",
        f"{fee},explain one, two": "row 2 has more cells than the header",
    }.items():
        Path("bad.csv").write_text(f"key,decision\n{rows}\n")
        result = bank.run(f"{MARCH} --decisions bad.csv -o new.csv", ExitCode.INPUT)
        assert f"bad.csv: {text}" in result.error
    assert "no header row" in bank.run(f"{MARCH} --decisions bank.csv", ExitCode.INPUT).error
    assert not Path("new.csv").exists()


def convert(name, form):
    """Open a file in LibreOffice, and save it in the directory `saved`."""
    profile = f"-env:UserInstallation={Path('profile').resolve().as_uri()}"
    words = [require_program("soffice"), profile, "--convert-to", form, "--outdir", "saved", name]
    subprocess.run(words, check=True, capture_output=True, timeout=120)


def test_a_workbook_prints_its_summary_on_one_page_and_returns_from_libreoffice(bank):
    days = [f"03-{number % 20 + 1:02}" for number in range(100)]
    bank.record(*((day, 100 + n, f"INV-{n}") for n, day in enumerate(days)), ("03-02", 7, "OK-1"))
    bank.lines += [(day, 100 + n, f"=Payer INV-{n}000{n}") for n, day in enumerate(days)]
    bank.lines += [("03-03", 7, "OK-1"), ("03-31", -4, "Fee")]
    bank.run(f"{MARCH} -o march.xlsx", DIFFERS)
    with zipfile.ZipFile("march.xlsx") as parts:
        assert all(b"<autoFilter" in parts.read(f"xl/worksheets/sheet{n}.xml") for n in (2, 3))
    convert("march.xlsx", "pdf")
    words = [require_program("pdftotext"), "-layout", "saved/march.pdf", "-"]
    summary, following, *_ = subprocess.check_output(words, text=True).split("\f")
    assert re.search(r"(?s)bank balance on 2026-03-31 +14,953.00.*101 diff.*Reviewed by", summary)
    assert "=Payer" in following

    header, *rows = (
        CalamineWorkbook.from_path("march.xlsx")
        .get_sheet_by_name("Open items", load_merged_cells=False)
        .to_python()
    )
    assert ["only at the bank", *["suggested match"] * 200] == [row[0] for row in rows]
    for number, row in enumerate(rows):
        row[header.index("decision")] = "accept" if number else "explain disputed"
    with xlsxwriter.Workbook("decided.xlsx") as book:
        sheet = book.add_worksheet()
        for number, row in enumerate(
            [header, *sorted(rows, key=lambda row: row[header.index("key")])]
        ):
            sheet.write_row(number, 0, row)
    convert("decided.xlsx", "csv")
    result = bank.run(f"{MARCH} --decisions saved/decided.csv -o signed.xlsx")
    assert "100 by decision" in result.stdout
    convert("signed.xlsx", "xlsx")
    assert result.stdout == bank.run(f"{MARCH} --decisions saved/signed.xlsx -o 3.csv").stdout


def test_a_note_keeps_its_item_after_sorting_and_libreoffice(bank):
    paid, _ = bank.record(("03-09", 8000, "INV-1"), ("03-10", 1060, "INV-2"))
    bank.lines += [("03-10", 7998, "Paid INV-1"), ("03-11", 1058, "Paid INV-2")]
    bank.run(f"{MARCH} -o march.xlsx", DIFFERS)
    header, *rows = (
        CalamineWorkbook.from_path("march.xlsx")
        .get_sheet_by_name("Open items", load_merged_cells=False)
        .to_python()
    )
    with xlsxwriter.Workbook("decided.xlsx") as book:
        sheet, german = book.add_worksheet(), book.add_format({"num_format": "[$-407]#,##0.00"})
        sheet.write_row(0, 0, header)
        for number, row in enumerate(sorted(rows, key=lambda row: row[header.index("date")]), 1):
            row[header.index("decision")] = "explain fee" * bool(row[header.index("bank")])
            sheet.write_row(number, 0, row, german)
    convert("decided.xlsx", "csv:Text - txt - csv (StarCalc):59,34,76,1,,0,false,true")  # as shown
    assert "7.998,00" in Path("saved/decided.csv").read_text()
    files = [f"{MARCH} --decisions {name}" for name in ("decided.xlsx", "saved/decided.csv")]
    assert all("with 2 explained items" in bank.run(one).stdout for one in files)
    bank.ledger.reverse(paid.id, date="2026-03-31")
    assert all("and 1 explained item" in bank.run(one, DIFFERS).stdout for one in files)


def test_work_is_proportional_to_the_lines_over_twelve_chained_months(bank):
    def calls(month, count):
        """Add a month with equal prices, garbled references and one item that stays open."""
        last = dt.date(2026 + month // 12, month % 12 + 1, 1) - dt.timedelta(days=1)
        payments = [(f"{month:02}-{n % 20 + 1:02}", 49, f"M{month}-{n}") for n in range(count)]
        bank.record(*payments, (f"{month:02}-09", 1000 + month, f"LOST-{month}"))
        bank.lines += [
            (d, n, text if at % 5 else f"{text}X") for at, (d, n, text) in enumerate(payments)
        ]
        options = f"--from 2026-{month:02}-01 --to {last}{' --previous last.json' * (month > 1)}"
        bank.report(options, DIFFERS)
        options += " " + bank.decide({f"{text}X": "accept" for _, _, text in payments})
        with cProfile.Profile() as profile:
            assert month == len(open_items(bank.report(options, DIFFERS)))
        return sum(one.callcount for one in profile.getstats())

    work = [calls(month, 1000 if month == 12 else 100) for month in range(1, 13)]
    assert work[10] < 1.25 * work[2]
    assert work[11] < 10 * work[10]
