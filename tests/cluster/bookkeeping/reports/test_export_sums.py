"""The amounts of every file that a command exports add up to the trial balance."""

import csv
import subprocess
from collections import Counter
from pathlib import Path

import pytest
from python_calamine import CalamineWorkbook

from bitnexus.cluster.errors import ExitCode
from tests.cluster.bookkeeping.reports.seeded_books import ACCOUNTS, balances, sums
from tests.programs import require_program

__all__ = ["balances"]


@pytest.fixture(params=["csv", "xlsx"])
def export(request, command, tmp_path):
    def rows(line):
        path = tmp_path / f"{len(list(tmp_path.iterdir()))}.{request.param}"
        assert "warning" not in command(f"{line} --output {path}").stderr
        if request.param == "csv":
            return list(csv.DictReader(path.read_text("utf-8-sig").splitlines()))
        header, *cells = (
            CalamineWorkbook.from_path(path)
            .get_sheet_by_index(0, load_merged_cells=False)
            .to_python()
        )
        return [dict(zip(header, one, strict=True)) for one in cells]

    return rows


def test_statements_and_the_trial_balance(balances, export):
    assert balances == sums(export("trial-balance"), "balance")
    for name, balance in balances.items():
        assert balance == sums(export(f"statement {name}"), "amount", "currency").total()


@pytest.mark.parametrize(
    ("depth", "flag", "sign"), [(2, "--mirrored", -1), (1, "--not-mirrored", 1)]
)
def test_the_totals_by_group(balances, export, depth, flag, sign):
    rows = export(f"trial-balance --from 2025-02-01 --depth {depth} {flag}")
    january = export(f"trial-balance --at 2025-01-31 --depth {depth} {flag}")
    assert [row["closing"] for row in january] == [row["opening"] for row in rows]
    assert sums(rows, "debit", "currency") == sums(rows, "credit", "currency")
    for currency, names in ACCOUNTS.items():
        expected = Counter()
        for name in names:
            expected[":".join(name.split(":")[:depth])] += sign * balances[name]
        assert expected == sums(
            (row for row in january + rows if row["currency"] == currency), "net"
        )


@pytest.mark.usefixtures("balances")
def test_totals_of_some_accounts_cause_a_warning(command, tmp_path):
    result = command(
        f"trial-balance --depth 2 --mirrored -o {tmp_path}/own.csv", token="market-read"
    )
    assert "the totals in EUR do not balance" in result.stderr
    assert "bank" not in Path(tmp_path, "own.csv").read_text("utf-8")
    command(f"trial-balance --not-mirrored -o {tmp_path}/all.csv", ExitCode.USAGE)


def test_the_journal(balances, command, tmp_path):
    command(f"journal --output {tmp_path}/all.journal")
    words = [require_program("hledger"), "-f", tmp_path / "all.journal", "print", "-O", "csv"]
    rows = csv.DictReader(subprocess.check_output(words, text=True).splitlines())
    assert balances == sums(rows, "amount")


def test_the_journal_has_the_rows_and_running_balances_of_the_statements(balances, served, command):
    postings = {name: [] for name in balances}
    for entry in command("journal").stdout.split("\n\n")[2:-1]:
        heading, *lines = entry.splitlines()
        for name, amount, _, _, balance, _ in map(str.split, lines):
            reversal = heading.partition("reversed-by: ")[2] or None
            postings[name].append((heading.split()[2], amount, balance, reversal))
    with served.ledger() as ledger:
        for name, found in postings.items():
            rows = (row for page in ledger.statement(name) for row in page.rows if row.amount)
            assert found == [
                (f"({row.transfer})", f"{row.amount:f}", f"{row.balance:f}", row.ended_by)
                for row in rows
            ]
