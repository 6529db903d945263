"""Statements, the trial balance and the journal, read back with independent readers."""

import datetime as dt
import json
import os
import subprocess
import zipfile
from decimal import Decimal
from urllib.parse import unquote

import pytest

from bitnexus.cluster.bookkeeping.reports import workbook
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.protocol.input.account_requests import NewTransfer
from tests.cluster.cli.tables import csv_rows, sheet_rows
from tests.programs import require_program

TEXTS = [
    *("=1+1", "@SUM(A1)", "-2", "a;b", "a  b", "a\nb", "a\r\n  c  1 EUR", "a\tb", "a\u00a0\u00a0b"),
    *("(a)", "[a]", "[2001-01-01]", "* a", "! a", "# a", "a | b", 'a, "b"', "a:", ":a", "a::b"),
    *("a%3Bb", "50%", "date: x", "<r><t>a</r>", "_x0041_", "007", "a\x1bb", "a\u2028b", "茶"),
]


def hledger(file, *arguments):
    environment = os.environ | {"LC_ALL": "C.UTF-8"}
    words = [require_program("hledger"), "-f", file, *arguments]
    return subprocess.run(
        words, capture_output=True, encoding="utf-8", env=environment, check=False
    )


@pytest.fixture(scope="module")
def payer(served):
    """An account that has paid 1.50 EUR to an account named after each text, newest date first."""
    with served.ledger() as ledger:
        for name in ("payer", *TEXTS):
            ledger.open_account(name, currency="EUR", floor=None)
        ledger.transfers(
            NewTransfer(
                source="payer",
                target=text,
                memo=text,
                reference=text,
                amount="1.5",
                currency="EUR",
                date=f"2020-03-{31 - number:02}",
            )
            for number, text in enumerate(TEXTS)
        )
    return "payer"


def test_csv_and_xlsx_have_the_same_rows_and_keep_text(command, payer, tmp_path):
    for name in ("march.csv", "march.XLSX"):
        command(f"statement {payer} --from 2020-03-04 --output {tmp_path / name}")
    opening, *rows, closing = sheet_rows(tmp_path / "march.XLSX")
    assert ("opening balance", -1.5) == (opening["kind"], opening["balance"])
    title = "payer in EUR, from 2020-03-04 to the end, by booking date, time zone UTC"
    assert opening["memo"] == closing["memo"]
    assert opening["memo"].startswith(f"{title}, as of block ")
    assert ("closing balance", -1.5 * len(TEXTS)) == (closing["kind"], closing["balance"])
    assert [(text,) * 3 for text in TEXTS[-2::-1]] == [
        (row["counterparty"], row["memo"], row["reference"]) for row in rows
    ]
    assert (dt.date(2020, 3, 4), -1.5, -3) == tuple(map(rows[0].get, ("date", "amount", "balance")))
    assert isinstance(rows[0]["recorded"], dt.date)
    with zipfile.ZipFile(tmp_path / "march.XLSX") as book:
        assert b"<f>" not in book.read("xl/worksheets/sheet1.xml")
    lines = csv_rows((tmp_path / "march.csv").read_bytes().decode("utf-8-sig"))[1:-1]
    assert [(str(row["date"]), f"{row['balance']:.2f}", row["transfer"]) for row in rows] == [
        (line["date"], line["balance"], line["transfer"]) for line in lines
    ]
    assert ["'-2", "'@SUM(A1)", "'=1+1"] == [line["memo"] for line in lines[-3:]]


def test_a_csv_statement_names_its_account_and_period_as_text(command, payer):
    written = command("statement --format csv --from 2020-03-01 --to 2020-03-31 =1+1").stdout
    opening, row, _ = csv_rows(written.lstrip("\ufeff"))
    assert opening["memo"].startswith("'=1+1 in EUR, from 2020-03-01 to 2020-03-31, by booking")
    assert payer == row["counterparty"]


@pytest.mark.parametrize(
    ("line", "option"),
    [("statement payer", "--from"), ("balance payer", "--at"), ("totals payer", "--to")],
)
@pytest.mark.usefixtures("payer")
def test_an_invalid_date_is_reported_under_its_option(command, line, option):
    assert command(f"{line} {option} BAD", ExitCode.REFUSED).error.startswith(f"{option}: must be")


@pytest.mark.parametrize("name", ["march.pdf", "march.XLS", "march.ods"])
def test_a_statement_is_not_written_under_the_name_of_another_format(
    command, payer, tmp_path, name
):
    assert ".xlsx" in command(f"statement {payer} -o {tmp_path / name}", ExitCode.USAGE).stderr
    assert not (tmp_path / name).exists()


def test_a_workbook_never_rounds_or_truncates(served, command, tmp_path, monkeypatch):
    with served.ledger() as ledger:
        for name in ("mint", "wallet"):
            ledger.open_account(name, currency="ETH_2", decimals=18, floor=None)
        for amount in ("0.123456789012345", "1"):
            ledger.transfer("mint", "wallet", amount, "ETH_2", date="1899-01-01")
        ledger.record_transaction(user_id="long", kind="note", payload="x" * 40_000)
    file = tmp_path / "wallet.xlsx"
    assert "2 amounts as text" in command(f"statement wallet --output {file}").stderr
    assert [
        ("1899-01-01", 0.123456789012345, 0.123456789012345),
        ("1899-01-01", 1, "1.123456789012345000"),
    ] == [(row["date"], row["amount"], row["balance"]) for row in sheet_rows(file)[1:-1]]
    file.unlink()
    assert "32,767" in command(f"statement long --output {file}", ExitCode.USAGE).stderr
    monkeypatch.setattr(workbook, "MAX_ROWS", 4)
    assert "at most 4 rows" in command(f"statement wallet -o {file}", ExitCode.USAGE).stderr
    assert not file.exists()


def test_hledger_confirms_the_journal(served, command, payer, tmp_path):
    bank, ada, shop = served.open()
    with served.ledger() as ledger:
        for name, currency in (("k1", "KWD"), ("k2", "KWD"), ("j1", "JPY"), ("j2", "JPY")):
            ledger.open_account(name, currency=currency, floor=None)
        exchange = [("k1", 1, "KWD"), ("k2", -1, "KWD"), ("j1", -1000, "JPY"), ("j2", 1000, "JPY")]
        ledger.transfer(postings=exchange)
        for name in ("auto1", "auto2"):
            ledger.open_account(name, currency="AUTO", decimals=2, floor=None)
        ledger.transfer("auto1", "auto2", "1.50", "AUTO")
        ledger.reverse(ledger.transfer(ada, shop, "3", "EUR").id, date="2001-01-01")
        hold = ledger.transfer(ada, shop, "9", "EUR", hold_s=600, memo="Cake", reference="order-4")
        ledger.capture(hold.id, amount="4")
        ledger.transfer(ada, bank, "7", "EUR", hold_s=600)
        accounts = ledger.trial_balance().accounts
    file = tmp_path / "books.journal"
    command(f"journal --output {file}")
    checked = hledger(file, "check", "--strict")
    assert 0 == checked.returncode, checked.stderr
    rows = csv_rows(hledger(file, "balance", "--flat", "--no-total", "-O", "csv").stdout)
    assert {one.account: one.balance for one in accounts if one.balance} == {
        unquote(row["account"]): Decimal(row["balance"].split()[0]) for row in rows
    }
    assert ") Cake  ; reference: order-4, kind: capture" in hledger(file, "print").stdout
    paid = json.loads(hledger(file, "print", f"^{payer}$", "date:2020-03", "-O", "json").stdout)
    assert [(text, text) for text in reversed(TEXTS)] == [
        (unquote(one["tdescription"]), unquote(dict(one["ttags"])["reference"])) for one in paid
    ]
    file.write_text(
        file.read_text("utf-8")
        .replace(" 4.00 EUR =", " 5.00 EUR =")
        .replace("-4.00 EUR =", "-5.00 EUR ="),
        "utf-8",
    )
    assert "balance assertion" in hledger(file, "check").stderr
    command("journal", ExitCode.NOT_ALLOWED, token="ada")


def test_the_trial_balance_groups_accounts_at_a_date(served, command):
    with served.ledger() as ledger:
        for name in ("t:a", "t:a:x", "t:a-b", "t:b:y"):
            ledger.open_account(name, currency="EUR", floor=None)
        ledger.transfer("t:b:y", "t:a:x", "5", "EUR", date="2020-01-01")
        ledger.transfer("t:a-b", "t:a", "2", "EUR", date="2020-01-02")
        ledger.transfer("t:b:y", "t:a", "100", "EUR", date="2020-01-03")
    lines = command("trial-balance t: --at 2020-01-02").stdout.splitlines()
    assert [
        *(["t", "0.00"], ["t:a", "7.00"], ["t:a", "(own)"], ["t:a:x", "5.00"], ["t:a-b", "-2.00"]),
        *(["t:b", "-5.00"], ["t:b:y", "-5.00"]),
    ] == [line.split()[:2] for line in lines[1:8]]
    assert lines[-1].endswith("booked through 2020-01-02")
    groups = command("trial-balance t: --depth 2 --json").document["groups"]
    assert ["0.00", "107.00", "-2.00", "-105.00"] == [one["balance"] for one in groups]
    assert [] == command("trial-balance t: --at 2020-01-02 --by time --json").document["groups"]
    assert "2.00 EUR\n" == command("balance t:a --at 2020-01-02").stdout
