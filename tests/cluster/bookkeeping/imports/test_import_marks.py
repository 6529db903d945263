"""A column that may mark one direction is a question."""

import random
import re
import shlex
from decimal import Decimal

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.imports.offline import run
from tests.node.nowhere import NOWHERE

OFFLINE = ("--dry-run", "--json", "--node", f"http://{NOWHERE}", "--timeout", "0.01")
CARD = "Date,Text,Amount,Type\n2026-03-02,Paper,140.25,\n2026-03-15,Thank you,900.00,CR\n"


@pytest.fixture
def preview(tmp_path):
    def preview(header, rows, options=""):
        dated = "".join(f"2026-03-15,{row}\n" for row in rows)
        (file := tmp_path / "card.csv").write_text(f"Date,{header}\n{dated}", encoding="utf-8")
        words = shlex.split(f"--account card --counter-account other {options}")
        return run("import", file, *words, *OFFLINE)

    return preview


def amounts(result):
    assert 0 == result.code, result.stderr
    return " ".join("-" * (one["from"] == "card") + one["amount"] for one in result.documents)


def first_advice(result):
    assert ExitCode.INPUT == result.code, result.stdout
    return re.search(r"`(--[^`]+)`", result.stderr)[1]


MARKED = {
    "CR": ("Amount,Type", ["8,", "9,CR"], "-8 9"),
    "no heading": ("Amount,", ["8,", "9, cr. "], "-8 9"),
    "plus": ("Amount,Amount sign", ["8,", "9,+"], "-8 9"),
    "dash for an empty cell": ("Amount,Type", ["8,-", "9,CR"], "-8 9"),
    "reversed charge": ("Amount,Type", ["8,", "-8,", "-1,", "9,CR"], "-8 8 1 9"),
    "omitted trailing cells": ("Amount,Type", ["8", "1", "9,CR"], "-8 -1 9"),
    "last of many rows": ("Amount,Type", [*["8,"] * 1_200, "9,CR"], "-8 " * 1_200 + "9"),
}


@pytest.mark.parametrize("given", ["", "--unsigned debit", "--unsigned credit"])
@pytest.mark.parametrize(("header", "rows", "expected"), MARKED.values(), ids=MARKED)
def test_advice_for_a_marked_credit_gives_the_right_amounts(header, rows, expected, given, preview):
    advice = first_advice(preview(header, rows, given))
    if any(row.startswith("-") for row in rows):  # Negative debits need a second option.
        given = "--unsigned debit"
    assert expected == amounts(preview(header, rows, f"{given} {advice}"))


CONTRADICTED = {
    "repeated amount": ("Amount,Credit", ["8,", "9,9"], "-8 9"),
    "German": ("Betrag,Art", ["8,", "9,Gutschrift"], "-8 9"),
    "only a payment": ("Amount,Type", ["9,CR"], "9"),
    "labeled charges": ("Amount,Type", ["8,Sale", "9,Credit", "1,Fee"], "-8 9 -1"),
    "mark in the memo": ("Amount,Note", ["8,", "9,CR"], "-8 9"),
    "oldest row": ("Amount,Type,Balance", ["9,CR,1", "8,,9", "2,,11", "3,,14"], "9 -8 -2 -3"),
}


@pytest.mark.parametrize(("header", "rows", "expected"), CONTRADICTED.values(), ids=CONTRADICTED)
def test_unsigned_debit_does_not_override_a_credit_mark(header, rows, expected, preview):
    advice = first_advice(preview(header, rows, "--unsigned debit"))
    assert expected == amounts(preview(header, rows, f"--unsigned debit {advice}"))


@pytest.mark.parametrize(
    ("header", "rows", "given", "answer"),
    [
        (
            "Amount,Note",
            ["8,DR", "9,"],
            "--unsigned credit",
            "--sign-column Note --debit-values dr",
        ),
        (
            "Amount,Art",
            ["8,Belastung", "9,"],
            "--unsigned credit",
            "--sign-column Art --debit-values belastung",
        ),
        ("Amount,Sign", ["8,Debit", "9,"], "--debit-values DR", "--debit-values Debit"),
        ("Amount,Type", ["8,", "-9,CR"], "", "--unsigned debit"),
        ("Amount,Sign", ["8,", "9,CR"], "--unsigned debit", "--debit-values empty"),
        ("Amount,Sign", ["8,DR", "9,-"], "", "--debit-values DR"),
        ("Amount,Sign", ["8,", "9,CR"], "--debit-values DR", "--debit-values DR,empty"),
    ],
)
def test_other_one_sided_column_is_asked_about(header, rows, given, answer, preview):
    asked = preview(header, rows, given)
    assert (ExitCode.INPUT, True) == (asked.code, repr(header.split(",")[1])[1:-1] in asked.stderr)
    assert "-8 9" == amounts(preview(header, rows, f"{given} {answer}"))


@pytest.mark.parametrize(
    ("header", "rows", "given", "expected"),
    [
        ("Amount,Type", ["-8,", "9,CR"], "", "-8 9"),
        ("Amount,Type", ["8,", "-9,CR"], "--unsigned debit", "-8 9"),
        ("Amount,Funding", ["-8,Credit", "-9,Credit"], "", "-8 -9"),
        ("Amount,Text", ["8,Hotel", "9,Deposit"], "--unsigned debit", "-8 -9"),
        ("Amount,Tag,Balance", ["8,,8", "1,CR,9", "3,,12"], "--unsigned debit", "-8 -1 -3"),
        ("Amount,Tag", ["8,", "9,CR"], "--unsigned debit --sign-column none", "-8 -9"),
        ("Amount,Tag", ["8,", "9,CR"], "--unsigned debit --ignore-columns Tag", "-8 -9"),
        ("Amount,Tag", ["8,", "1,Travel", "-9,"], "--unsigned credit", "8 1 -9"),
        ("Amount,Type", ["8,", "9,"], "--sign-column Type --debit-values empty", "-8 -9"),
    ],
)
def test_column_that_cannot_change_the_direction_is_not_asked_about(
    header, rows, given, expected, preview
):
    assert expected == amounts(preview(header, rows, given))


@pytest.mark.parametrize(
    ("header", "rows", "given", "expected"),
    [
        ("Amount,Tag", ["8,", "1,Travel", "-9,"], "--unsigned debit", "-8 -1 9"),
        ("Amount,Funding", ["8,Credit", "9,Credit"], "--unsigned debit", "-8 -9"),
        ("Amount,Funding", ["8,credit", "9,"], "--unsigned credit", "8 9"),
        ("Amount,Category", ["8,Income", "1,", "-9,"], "", "8 1 -9"),
        ("Amount,Category", ["-8,Deposit", "-9,"], "", "-8 -9"),
        ("Amount,Country", ["8,IN", "9,DE"], "--unsigned debit", "-8 -9"),
        ("Amount,Type", ["8,Sale", "9,Sale", "1,Back"], "--unsigned debit", "-8 -9 -1"),
    ],
)
def test_possible_mark_is_asked_about_until_it_is_declined(header, rows, given, expected, preview):
    asked = preview(header, rows, given)
    assert ExitCode.INPUT == asked.code
    assert "`--sign-column none`" in asked.stderr
    assert expected == amounts(preview(header, rows, f"{given} --sign-column none"))


@pytest.mark.parametrize("seed", range(40))
def test_generated_statement_with_one_mark_is_never_misread(seed, preview):
    choose = random.Random(seed).choice
    mark = choose(["CR", "C", "H", "+", "DR", "D", "Af", "Credit", "入金"])
    is_credit = mark not in {"DR", "D", "Af"}
    header = f"Amount,{choose(['Type', '', 'Sign', 'D/C', 'Credit', 'Flag', 'Info'])}"
    marked = [True, False, *(choose([True, False]) for _ in range(choose(range(5))))]
    rows = [f"{3**at}.50,{mark * one}" for at, one in enumerate(marked)]
    expected = " ".join(f"{'-' * (one != is_credit)}{3**at}.50" for at, one in enumerate(marked))
    for given in ("", "--unsigned debit" if is_credit else "--unsigned credit"):
        assert ExitCode.INPUT == preview(header, rows, given).code, (header, rows, given)
    answer = f"--sign-column 3 --debit-values {'empty' if is_credit else mark}"
    assert expected == amounts(preview(header, rows, answer))


@pytest.mark.parametrize(
    ("rows", "given", "words"),
    [
        (
            ["8,Charge", "9,"],
            "--sign-column Type --debit-values Charges",
            "money in: 'empty', 'Charge'",
        ),
        (["8,", "-1,", "9,Credit"], "", "'Credit', which usually means money in"),
        (["8,", "-1,", "9,Payment"], "--unsigned debit", "'Payment' in only some rows"),
        (["8,P", "1,F", "9,C"], "--unsigned debit", "--debit-values f,p"),
        (["8,Credit", "9,Credit"], "--unsigned debit", "'Credit', which usually means money in"),
    ],
)
def test_word_that_may_be_a_direction_is_a_question(rows, given, words, preview):
    result = preview("Amount,Type", rows, given)
    assert ExitCode.INPUT == result.code
    assert words in result.stderr


@pytest.mark.parametrize("seed", range(20))
def test_generated_optional_column_does_not_change_the_amounts(seed, preview):
    choose = random.Random(seed).choice
    header = f"Amount,{choose(['Type', '', 'Notes', 'coupon (metadata)', 'Customer'])}"
    words = ["SPRING", "trade fair", "x", "*", "-", "Y", "出張"]
    notes = ["", *(choose(words) for _ in range(choose(range(1, 5))))]
    rows = [f"{3**at}.50,{note}" for at, note in enumerate(notes)]
    assert "--unsigned credit" == first_advice(preview(header, rows))
    for given, sign in (("--unsigned debit", "-"), ("--unsigned credit", "")):
        expected = " ".join(f"{sign}{3**at}.50" for at in range(len(rows)))
        assert expected == amounts(preview(header, rows, f"{given} --sign-column none"))


PARTIAL = {
    "word": ("Amount,Type", ["8,", "9,Payment"], "-8 9"),
    "symbol": ("Amount,", ["8,", "9,*"], "-8 9"),
    "dash for money out": ("Amount,Type", ["8,-", "9,"], "-8 9"),
    "dash for an empty cell": ("Amount,Type", ["8,-", "1,", "9,Payment"], "-8 -1 9"),
    "word for money out": ("Amount,Type", ['8,"Card, online"', "9,"], "-8 9"),
    "several words": ("Amount,Type", ["8,", "1,PMT", "2,Refund", "3,Bonus", "4,X"], "-8 1 2 3 4"),
    "memo": ("Amount,Note", ["8,", "9,Payment"], "-8 9"),
    "repeated amount": ("Amount,Payment", ["8.50,", "9.50,9.50"], "-8.50 9.50"),
    "last of many rows": ("Amount,Type", [*["8,"] * 1_200, "9,*"], "-8 " * 1_200 + "9"),
}


@pytest.mark.parametrize("given", ["", "--unsigned debit", "--unsigned credit"])
@pytest.mark.parametrize(("header", "rows", "expected"), PARTIAL.values(), ids=PARTIAL)
def test_column_with_an_unknown_mark_is_named(header, rows, expected, given, preview):
    result = preview(header, rows, given)
    assert ExitCode.INPUT == result.code
    answers = re.findall(r"`(--sign-column \S+ --debit-values [^`]+)`", result.stderr)
    assert expected in [amounts(preview(header, rows, f"{given} {one}")) for one in answers]


@pytest.mark.parametrize(
    ("header", "rows", "given"),
    [
        ("Amount,Type", ["8,", "9,*"], "--sign-column none"),
        ("Amount,Type", ["8,", "9,*"], "--ignore-columns Type"),
        ("Amount,Type", ["8,", "-9,Payment"], ""),
        ("Amount,Type", ["8,", "9 CR,Payment"], ""),
        ("Amount,Type,Balance", ["8,,8", "1,*,9", "3,,12"], ""),
        ("Amount,Description", ["8,", "1,Taxi", "2,Hotel", "3,Books"], ""),
        ("Amount,Due", ["8,", "9,2026-03-15"], ""),
        ("Amount,Status", ["8,", "9,Cleared"], ""),
        ("Amount,Status", ["8,", "9,Pending"], "--unsettled skip"),
        ("Amount,Status", ["8,", "9,Pending"], "--unsettled record"),
    ],
)
def test_column_that_marks_no_direction_is_no_question(header, rows, given, preview):
    result = preview(header, rows, f"--unsigned debit {given}")
    assert 0 == result.code
    assert "--sign-column" not in result.stderr


@pytest.mark.parametrize("mark", ["Payment", "*", "-"])
def test_status_column_with_an_unknown_mark_is_named(mark, preview):
    header, rows = "Amount,Status", ["8,", f"9,{mark}"]
    answer = "--sign-column Status --debit-values empty"
    assert f"`{answer}`" in preview(header, rows).stderr
    given = f"--unsigned debit --settled-values {mark}"
    assert f"`{answer}`" in preview(header, rows, given).error
    assert "-8 9" == amounts(preview(header, rows, answer))
    assert "-8 9" == amounts(preview(header, rows, f"{given} {answer}"))


def test_advice_lists_each_mark_once(preview):
    asked = preview("Amount,Type", ["8,", "1,Payment", "9,PAYMENT"])
    assert "`--sign-column Type --debit-values payment`" in asked.stderr


def test_unknown_mark_is_reported_by_reconcile_but_not_by_undo(command, tmp_path):
    (file := tmp_path / "card.csv").write_text(CARD.replace("CR", "Payment"))
    reading = f"{file} --account visa --unsigned debit --currency =EUR"
    line = f"import {reading} --counter-account shop --open-accounts"
    assert "--sign-column Type" in command(line, ExitCode.INPUT).stderr
    command(f"{line} --sign-column none")
    assert "--sign-column Type" in command(f"reconcile {reading}", ExitCode.INPUT).stderr
    assert "--sign-column" not in command(f"{line} --undo --yes").stderr


def test_payment_that_was_booked_as_a_charge_is_reported_and_corrected(served, command, tmp_path):
    (file := tmp_path / "card.csv").write_text(CARD)
    line = f"import {file} --account card --counter-account other --open-accounts --currency =EUR"
    wrong = "--unsigned debit --sign-column none"  # the reading of version 0.8.0
    right = "--sign-column Type --debit-values empty"
    reconcile = f"reconcile {file} --account card --closing-balance 759.75"
    command(f"{line} {wrong}")
    assert f"`{right}`" in command(f"{reconcile} --unsigned debit", ExitCode.INPUT).stderr
    assert "row 3: " in command(f"{line} {right}", ExitCode.REFUSED).stderr
    command(f"{line} --unsigned debit --undo --yes")  # the command of version 0.8.0
    command(f"{line} {right}")
    command(f"{reconcile} {right}")
    with served.ledger() as ledger:
        assert Decimal("759.75") == ledger.account("card").balance


def test_unsigned_amounts_next_to_a_credit_mark_and_a_minus_are_asked_about(preview):
    rows = ["100.00 CR", "-12.00", "14.00", "50.00"]
    assert "--unsigned debit" == first_advice(preview("Amount", rows, ""))
    assert "100.00 12.00 -14.00 -50.00" == amounts(preview("Amount", rows, "--unsigned debit"))


def test_card_balance_in_credit_confirms_the_amounts(preview):
    rows = ["10.00,60.00", "14.50,74.50", "100.00CR,25.50CR", "30.00,4.50"]
    read = preview("Amount,Balance", rows, "--unsigned debit")
    assert "-10.00 -14.50 100.00 -30.00" == amounts(read)
