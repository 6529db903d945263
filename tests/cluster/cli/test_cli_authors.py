"""`journal` reports each transfer's author from the chain, or else from the audit log."""

import csv
import os
import re
import subprocess
from pathlib import Path

from bitnexus.cluster.errors import ExitCode
from tests.programs import require_program


def test_commands_and_imports_have_an_author(command, served, node_log, monkeypatch):
    monkeypatch.chdir(node_log.parent)
    bank, ada, shop = served.open()  # with a payment by an application
    Path("rows.csv").write_text(f"date,from,to,amount,currency\n2025-01-02,{bank},{ada},1,EUR\n")
    command("import rows.csv")
    for token in ("pay", "teller"):
        command(f"transfer {ada} {shop} 2 EUR --id once", token=token)
    command(f"transfer {ada} {shop} 3 EUR --prepare request.json")
    command("prepared submit request.json", token="teller")
    with served.ledger() as application, served.ledger("ada", audit=True) as desk:
        hold = application.transfer(ada, shop, "4", "EUR", hold_s=600)
        desk.transfer(ada, shop, "5", "EUR")
    command(f"capture {hold.id}", token="shop")
    result = command("journal --audit-log node1.log --audit-log rows.csv")
    authors = re.findall(r"(?m)\* \(.*?(?: author: (\w+))?$", result.stdout)
    assert ["admin", "", "pay", "teller", "ada", "shop"] == authors
    assert "rows.csv has no audit line" in result.stderr
    assert "unknown for 1 of 6 transfers" in result.stderr

    command("cluster upgrade")
    with served.ledger("pay") as application:  # The log omits this payment.
        application.transfer(ada, shop, "6", "EUR", id="new")
    command(f"transfer {ada} {shop} 6 EUR --id new", token="teller")
    for options, expected, missing in (
        ("--audit-log node1.log", [*authors, "pay"], 1),
        ("--authors", [*[""] * 6, "pay"], 6),
    ):
        text = command(f"journal {options}").stdout
        assert expected == re.findall(r"(?m)\* \(.*?(?: author: (\w+))?$", text)
        assert f"; Transfers without an author: {missing}\n" in text
    summary = command("journal --authors --json --output all.journal").documents[0]
    assert (7, 6) == (summary["transfers"], summary["without_author"])
    plain = command("journal")
    assert (None, "") == (re.search(r"author|recorded|=\d", plain.stdout), plain.stderr)
    command("journal --authors", ExitCode.NOT_ALLOWED, token="ada")


def test_late_entries_are_tagged_and_formulas_stay_text(command, served, tmp_path):
    def pay(memo, date=None):
        ledger.transfer("@late", "+late", "1", "EUR", date=date, memo=memo, reference="a;=1")

    with served.ledger() as ledger:
        for name in ("@late", "+late"):
            ledger.open_account(name, currency="EUR", floor=None)
        pay("=before", "2020-01-31")
        for through in ("2020-01-31", None):
            ledger.lock_period(through, reopen=True)
        pay("reopened", "2020-01-31")
        pay("open month", "2020-02-01")
        pay("future", "2999-01-01")
        ledger.lock_period("2020-02-29")
    command(f"journal --authors --mirrored --output {tmp_path}/books.journal")
    hledger = [require_program("hledger"), "-f", tmp_path / "books.journal"]
    options = {"encoding": "utf-8", "env": os.environ | {"LC_ALL": "C.UTF-8"}}
    subprocess.check_output([*hledger, "check", "--strict"], **options)
    listed = subprocess.check_output([*hledger, "print", "late", "-O", "csv"], **options)
    rows = [row for row in csv.DictReader(listed.splitlines()) if row["debit"]][:4]
    assert [
        ("%3Dbefore", ["backdated"]),
        ("reopened", ["backdated", "after-lock"]),
        ("open month", ["backdated"]),
        ("future", []),
    ] == [(row["description"], re.findall("backdated|after-lock", row["comment"])) for row in rows]
    assert ({"%40late"}, False) == ({row["account"] for row in rows}, ";" in listed)


def test_gap_in_a_log_is_reported(command, tmp_path):
    gap = "timestamp=2026-01-02T03:04:05Z level=warning logger=log event=log_lines_dropped count=7"
    (tmp_path / "log").write_text(f'{gap}\nhost bitnexus[1]: {gap}\nevent=other text="{gap}"\n')
    assert "dropped 14 lines" in command(f"journal --audit-log {tmp_path}/log").stderr
