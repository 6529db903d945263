"""The benchmark of an old ledger: its chains, its coverage of the routes, and a real run."""

import re
import sys
from collections import Counter
from contextlib import closing
from urllib.parse import urljoin, urlsplit

import pytest

from bitnexus.node.api.routes import ROUTES
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.postgres.decision_rows import DECISION_COLUMNS, decision_rows
from tests.programs import require_program
from tools.bench import old_ledger
from tools.bench.aging import main
from tools.bench.aging_jobs import QUERY_FILES, REQUESTS, all_jobs
from tools.bench.aging_node import LEDGER_PATH
from tools.check import ROOT


def test_every_read_route_has_a_job():
    """The event stream has its own function, and files and tokens are served from memory."""
    requests = ["events", "/web/file", "/api/v1/tokens", *" ".join(REQUESTS.values()).split()]
    paths = "\n".join(urlsplit(urljoin(LEDGER_PATH, one)).path for one in requests)
    patterns = [re.sub(r"{\w+}", "[^/\n]+", one.path) for one in ROUTES if one.method == "GET"]
    assert [] == [one for one in patterns if not re.search(f"(?m)^{one}$", paths)]


def test_every_query_of_the_manual_has_a_job():
    text = "".join((ROOT / "docs" / one).read_text() for one in QUERY_FILES)
    jobs = [name for name in all_jobs() if name.startswith("sql/")]
    assert len(re.findall(r"(?ms)^(?:SELECT|WITH) .*?;$", text)) == len(jobs)
    assert {"sql/trial-balance", "sql/open-holds"} < set(jobs)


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
