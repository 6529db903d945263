"""`bitnexus reconcile`, and the check for duplicates in `bitnexus import`, with a real cluster."""

import csv
import itertools
from decimal import Decimal
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.imports import bank_files

DIFFERS = ExitCode.NOT_RECONCILED
PAYMENTS = [(3, 420, "IN-1"), (9, -150, "OUT-1"), (14, 80, "IN-2")]
_NUMBERS = itertools.count()


@pytest.fixture
def bank(served, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    name = f"market:bank-{next(_NUMBERS)}"
    with served.ledger() as ledger:
        for account in (name, f"{name}:other"):
            ledger.open_account(account, currency="EUR", floor=None)
    return name


def record(served, bank, payments, sign=-1):
    with served.ledger() as ledger:
        for day, amount, reference in payments:
            accounts = [f"{bank}:other", bank][:: 1 if sign * amount > 0 else -1]
            last = ledger.transfer(
                *accounts, abs(amount), "EUR", date=f"2026-05-{day:02}", reference=reference
            )
    return last


def save(payments, delay=1):
    rows = [f"2026-05-{day + delay:02},{text},{amount:+.2f}" for day, amount, text in payments]
    Path("may.csv").write_text("\n".join(["Date,Text,Amount", *rows]))


def importing(bank, file="may.csv"):
    return f"import {file} --account {bank} --counter-account {bank}:other --balance none"


@pytest.mark.parametrize("sign", [1, -1])
def test_lines_of_the_bank_are_saved_imported_and_then_match(served, command, bank, sign):
    record(served, bank, PAYMENTS, sign)
    save([*PAYMENTS, (20, -4, "=1+1"), (20, -4, "Fee"), (21, -7, "Fee")])
    line = f"reconcile may.csv --account {bank} --closing-balance 335 --json"
    (report,) = command(f"{line} --bank-only new.csv -o all.csv", DIFFERS, "market-read").documents
    *steps, closing = map(Decimal, report["statement"].values())
    assert (sign < 0, 335, 335) == (report["mirrored"], sum(steps), closing)
    rows = list(csv.DictReader(Path("all.csv").read_text("utf-8-sig").splitlines()))
    assert ["'=1+1", "Fee", "Fee"] == [one["memo"] for one in rows if one["status"] == "bank_only"]
    command(f"{line} --bank-only new.csv -o other.csv", ExitCode.ALREADY_THERE)
    assert not Path("other.csv").exists()
    command(importing(bank, "new.csv"))
    assert command(line).documents[0]["reconciled"]
    assert [report] == command(f"{line} --at-index {report['read_index']}", DIFFERS).documents
    (short,) = command(line.replace("335", "334.99"), DIFFERS).documents
    assert "-0.01" == short["statement"]["unexplained"]


@pytest.mark.parametrize("write", [bank_files.camt, bank_files.mt940, bank_files.ofx])
def test_an_imported_statement_reconciles(command, bank, write):
    Path("file").write_text(write(), encoding="utf-8")
    line = importing(f"{bank}:kw", "file").removesuffix("--balance none")
    command(f"{line} --open-accounts --opening-from equity")
    assert "reconciled as of block" in command(f"reconcile file --account {bank}:kw").stdout
    assert "is in EUR" in command(f"reconcile file --account {bank}", ExitCode.INPUT).stderr


def test_the_reading_options_of_import_apply(served, command, bank):
    record(served, bank, PAYMENTS[:1])
    rows = "Date,Text,Amount,Currency\n2026-05-04,IN-1,+42000,EUR\n2026-05-05,Fee,-100,USD\n"
    Path("may.csv").write_text(rows)
    result = command(f"reconcile may.csv --account {bank} --where Currency=EUR --units minor")
    assert "1 bank line: 1 matched by reference" in result.stdout


def test_a_reversed_mistake_is_no_difference(served, command, bank):
    mistake = record(served, bank, [*PAYMENTS, (5, 33, None)])
    command(f"reverse {mistake.id} --date 2026-05-06")
    save(PAYMENTS)
    result = command(f"reconcile may.csv --account {bank}")
    assert "all lines match" in result.stdout
    assert "--closing-balance" in result.stderr


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ("--to 2026-05-10", ExitCode.INPUT, "row 4: 2026-05-15 is outside"),
        ("--from May", ExitCode.USAGE, "--from"),
        ("--closing-balance NaN", ExitCode.USAGE, "needs an amount"),
        ("--closing-balance 1.001", ExitCode.INPUT, "2 decimals"),
        ("--date none", ExitCode.INPUT, "--date COLUMN"),
        ("--output a.pdf", ExitCode.USAGE, ".xlsx"),
        ("--bank-only new.csv", ExitCode.USAGE, "--mirrored"),
        ("--account missing", ExitCode.NOT_FOUND, "missing"),
    ],
)
def test_bad_input_writes_nothing(command, bank, options, code, text):
    save(PAYMENTS)
    assert text in command(f"reconcile may.csv --account {bank} {options}", code).stderr
    assert ["may.csv"] == [path.name for path in Path().iterdir()]


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("delay", [0, 2])
@pytest.mark.parametrize(
    "rows", [PAYMENTS[:1], [(3, 411, "IN-1")], [(3, 420, "a"), (9, -150, "b")]]
)
def test_import_stops_at_the_payments_of_another_writer(served, command, bank, sign, delay, rows):
    record(served, bank, PAYMENTS, sign)
    save(rows, delay)
    assert "bitnexus reconcile" in command(importing(bank), ExitCode.ALREADY_THERE).stderr
    assert f"{len(rows)} recorded" in command(f"{importing(bank)} --similar record").stdout


def test_a_single_match_stops_an_import_but_earlier_imports_do_not(served, command, bank):
    record(served, bank, [(2, 80, None)])
    rows = [(3, -4, "Coffee"), (3, -9, "Lunch"), (4, 31, "Sale")]
    save([*rows, (4, 80, "Sale")])
    assert "`--new-rows 5`" in command(importing(bank), ExitCode.ALREADY_THERE).stderr
    command(f"{importing(bank)} --keep-rows 2-9", ExitCode.ALREADY_THERE)  # only denies totals
    assert "4 recorded" in command(f"{importing(bank)} --new-rows 5").stdout
    save(rows, delay=3)
    assert "3 recorded" in command(importing(bank)).stdout


def test_one_equal_amount_on_the_same_day_stops_an_import(served, command, bank):
    record(served, bank, [(2, 80, None)], sign=1)
    Path("may.csv").write_text("Date,Text,Amount,Balance\n2026-05-02,Sale,+80.00,80.00")
    assert "--similar skip" in command(importing(bank), ExitCode.ALREADY_THERE).stderr
    save([(1, 80, "Sale"), (2, -4, "Fee")])
    assert "nearly matches" in command(importing(bank), ExitCode.ALREADY_THERE).stderr
    assert "2 recorded" in command(f"{importing(bank)} --similar record").stdout
    command(f"transfer {bank} {bank}:other 7 EUR --date 2026-05-21 --memo Rent")
    for row in ((2, -4, "The fee in another format"), (20, -7, "Rent")):
        save([row])
        assert "nearly matches" in command(importing(bank), ExitCode.ALREADY_THERE).stderr


def test_saved_lines_are_not_mistaken_for_totals(command, bank):
    save([(1, -1, "Total"), (2, -1, "Fee"), (3, -2, "Fee"), (4, -4, "Fee")])
    line = f"reconcile may.csv --account {bank} --keep-rows 2,5 --mirrored"
    command(f"{line} --bank-only new.csv", DIFFERS)
    assert "4 recorded" in command(importing(bank, "new.csv")).stdout
    command(line)


@pytest.mark.parametrize("form", ["mt940", "camt"])
def test_a_period_begins_after_the_previous_closing_balance(served, command, bank, form):
    record(served, bank, [(1, 80, None)])
    text = ":20:A\n:25:1\n:60F:C260501EUR80,\n:62F:C260509EUR80,\n-\n"
    if form == "camt":
        text = bank_files.camt([], "80.00").replace("KWD", "EUR").replace("OPBD", "PRCD")
        text = text.replace("</Bal>", "<Dt><Dt>2026-05-09</Dt></Dt></Bal>").replace("-09", "-01", 1)
    Path("file").write_text(text)
    result = command(f"reconcile file --account {bank}")
    assert "from 2026-05-02 to 2026-05-09" in result.stdout
    assert "in transit at the start" not in result.stdout
    assert not result.stderr
    later = command(f"reconcile file --account {bank} --to 2026-06-30")
    assert "the statement ends on 2026-05-09" in later.stderr
