"""The manual's commands for payment processors, on invented rows under the processors' columns."""

import re
from decimal import Decimal
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode

HERE = Path(__file__).parent
PAGE = (
    (HERE.parents[3] / "docs/reference/spec/imports.md")
    .read_text(encoding="utf-8")
    .replace("\\\n", "")
)


@pytest.mark.parametrize(
    ("name", "amounts", "fees"),
    [
        ("stripe", "39.15 113.24 -10.00 -60.00 -50.00", "24.01"),
        ("paypal", "100.00 1169.77 57.67 -19.50 -1000.00", "31.56"),
        ("adyen", "79.22 55.90 -15.00 -0.33 -119.79", "0"),
    ],
)
def test_documented_command_imports_the_export(name, amounts, fees, served, command, monkeypatch):
    monkeypatch.chdir(HERE)
    line = re.search(rf"bitnexus (import {name}\.csv .*)", PAGE)[1].replace("fees", f"fees:{name}")
    assert "" == command(line).stderr
    command(line, 0 if "--id-from" in line else ExitCode.ALREADY_THERE)
    with served.ledger() as ledger:
        rows = [row for page in ledger.statement(name) for row in page.rows if row.amount]
        assert Decimal(fees) == sum(one.balance for one in ledger.accounts(match=f"fees:{name}"))
    assert (amounts, "2026-05-04") == (" ".join(str(row.amount) for row in rows), rows[0].date)
