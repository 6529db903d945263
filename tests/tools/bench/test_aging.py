"""The benchmark of an old ledger: its chains, and a real run."""

import re
import sys
from collections import Counter
from contextlib import closing

import pytest

from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.postgres.decision_rows import DECISION_COLUMNS, decision_rows
from tests.programs import require_program
from tools.bench import old_ledger
from tools.bench.aging import main
from tools.bench.aging_jobs import all_jobs


def test_the_reported_month_is_the_same_at_every_size_and_in_every_variant(tmp_path, monkeypatch):
    monkeypatch.setattr(old_ledger, "MONTH_PAYMENTS", 200)
    months = []
    for variant, payments in zip(old_ledger.VARIANTS, (400, 600, 800), strict=True):
        ledger = old_ledger.build(tmp_path / variant, payments, variant)
        with closing(ChainStore.open(tmp_path / variant / "node1/chain", readonly=True)) as chain:
            rows = [
                dict(zip(DECISION_COLUMNS, row, strict=True))
                for index in range(ledger.last_index + 1)
                for row, _ in decision_rows(chain.block(index))
            ]
        orders = [row for row in rows if str(row["reference"]).startswith("order-")]
        assert {None, "insufficient_funds"} == {row["reason"] for row in rows}
        inside = [row for row in orders if ledger.first_day <= row["date"] <= ledger.last_day]
        months.append(Counter(row["operation"] for row in inside))
    assert months[0] == months[1] == months[2]
    assert {"transfer", "capture", "void", "reverse"} == set(months[0])
    assert 200 == months[0]["transfer"]


@pytest.mark.thorough
def test_sizes_and_releases_are_compared(capsys):
    options = ["--payments", "40", "400", "--only", "bulk/verify", "--cold"]
    assert 0 == main([*options, "--baseline", sys.executable])
    ratios = re.findall(r"(?m)^bulk/verify +(\D+?) +[\d.]+x", capsys.readouterr().out)
    assert ["growth", "baseline / current"] == ratios


@pytest.mark.thorough
@pytest.mark.parametrize("group", sorted({name.partition("/")[0] for name in all_jobs()}))
def test_every_job_succeeds(group):
    if group == "packed":
        require_program("zstd")
    assert 0 == main(["--payments", "100", "--only", f"{group}/*"])
