"""An account that mirrors a bank account, and readers of its reconciliation reports."""

import csv
import io
import itertools
import re
from pathlib import Path

import pytest

from bitnexus import NewTransfer
from bitnexus.cluster.errors import ExitCode

DIFFERS = ExitCode.NOT_RECONCILED
MARCH, APRIL, MAY = (
    f"--from 2026-0{m}-01 --to 2026-0{m}-{d}" for m, d in ((3, 31), (4, 30), (5, 31))
)
_NUMBERS = itertools.count()


class Bank:
    """A mirrored account, and the bank's lines. Days are written as `03-31`."""

    def __init__(self, ledger, command):
        self.ledger, self.command, self.lines, self.runs = ledger, command, [], 0
        self.name = f"market:items-{next(_NUMBERS)}"
        self.other = f"{self.name}:other"
        for name in (self.name, self.other):
            ledger.open_account(name, currency="EUR", floor=None)

    def record(self, *entries):
        news = [
            NewTransfer(
                source=self.name if amount > 0 else self.other,
                target=self.other if amount > 0 else self.name,
                amount=abs(amount),
                currency="EUR",
                date=f"2026-{day}",
                reference=reference,
            )
            for day, amount, reference in entries
        ]
        return self.ledger.transfers(news)

    def run(self, options, code=0, *, has_balance=True):
        """Reconcile a period with a token that can only read this customer."""
        first, last = (day[5:] for day in re.findall(r"2026-\d\d-\d\d", options))
        rows = [
            f"2026-{d},{text},{n:+.2f}" for d, n, text in sorted(self.lines) if first <= d <= last
        ]
        Path("bank.csv").write_text("\n".join(["Date,Text,Amount", *rows]))
        balance = sum(amount for day, amount, _ in self.lines if day <= last)
        options += f" --closing-balance {balance}" * has_balance
        line = f"reconcile bank.csv --account {self.name} --mirrored {options}"
        return self.command(line, code, "market-read")

    def report(self, options, code=0, **more):
        """Save the report as `last.json`, its table as `N.csv` and its new lines as `N-new.csv`."""
        self.runs += 1
        files = f"--json -o {self.runs}.csv --bank-only {self.runs}-new.csv"
        result = self.run(f"{options} {files}", code, **more)
        Path("last.json").write_text(result.stdout)
        return result.document

    def offered(self):
        return [row["memo"] for row in read(f"{self.runs}-new.csv")]

    def decide(self, decisions):
        """Fill in the last table by memo or reference, and save it as `decided.csv`."""
        rows = read(f"{self.runs}.csv")
        for row in (one for one in rows if one["status"] != "rejection"):
            row["decision"] = decisions.get(row["memo"] or row["reference"], row["decision"])
        Path("decided.csv").write_text(as_csv([rows[0], *(row.values() for row in rows)]))
        return "--decisions decided.csv"


@pytest.fixture
def bank(served, command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with served.ledger() as ledger:
        yield Bank(ledger, command)


def read(name):
    return list(csv.DictReader(io.StringIO(Path(name).read_text("utf-8-sig"))))


def as_csv(rows, **options):
    text = io.StringIO()
    csv.writer(text, **options).writerows(rows)
    return text.getvalue()


def statuses(report):
    return sorted(one["status"] for one in report["items"])
