"""`bitnexus up --demo` with a real node."""

import datetime as dt
import re
import shlex
from collections import Counter
from pathlib import Path

import httpx

from tests.cluster.up_stage import DEADLINE_S, ONE_NODE, up
from tests.node.cli_stage import run
from tests.support.manual import examples


def reconcile_as_the_guide_does(data_dir, node):
    (commands,) = examples("examples/reconciliation-cases.md", "bash")
    for line in commands.replace("data/", f"{data_dir}/").splitlines():
        result = run(*shlex.split(line, comments=True)[1:], env={"BITNEXUS_NODES": node})
        assert int(line.partition("# exit code")[2] or 0) == result.code, result.stdout
        if "--output demo.csv" in line:
            draft = Path("demo.csv").read_bytes()
            Path("demo.csv").write_bytes(re.sub(rb"\nbank_only,.*,", rb"\g<0>book fees:eur", draft))
    assert 3 == len(Path("charges.csv").read_bytes().splitlines())


def transfers_of_one_run(data_dir, *, reconciles=False):
    with up(data_dir, "--demo", *ONE_NODE) as demo:
        node = demo.next_line()["explorer"]
        url = f"{node}api/v1/ledger/activity"
        assert "recorded a year of transfers" in demo.next_line()["event"]
        if reconciles:
            reconcile_as_the_guide_does(data_dir, node)
        transfers, query = [], {"limit": 1000}
        while query.get("after", "") is not None:
            page = httpx.get(url, params=query, timeout=DEADLINE_S, trust_env=False).json()
            transfers += page["transfers"]
            query["after"] = page["next"]
        records = run("transactions", "courier", "--node", node, "--json").document
        assert 3 == len(records["transactions"])
        demo.process.terminate()
        assert 0 == demo.process.wait(DEADLINE_S)
    return transfers


def test_demo_records_a_year_once(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path_factory.mktemp("reports"))
    first = transfers_of_one_run(tmp_path, reconciles=True)
    last_day = dt.date.fromisoformat((tmp_path / "demo.txt").read_text().split()[0])
    dates = {one["date"] for one in first if one["date"] <= last_day.isoformat()}
    assert 364 == len(dates)
    statuses = Counter(one["status"] for one in first)
    assert {"posted", "held", "captured", "reversed"} <= statuses.keys()
    assert {"account_frozen", "ceiling_exceeded"} <= {one["reason"] for one in first}
    for field in ("requested", "group"):
        assert any(field in one for one in first)
    assert "increase" in {one["kind"] for one in first}
    assert statuses["declined"] < statuses["posted"] / 10
    (tmp_path / "demo.txt").write_text(f"{last_day}\n")  # as after an interrupted fill
    second = transfers_of_one_run(tmp_path)
    past = [[one for one in run if one["date"] < last_day.isoformat()] for run in (first, second)]
    assert past[0] == past[1]
    cases = [[one for one in run if one["reference"] == "ORD-1002"] for run in (first, second)]
    assert (6, cases[0]) == (len(cases[1]), cases[1])


def test_demo_refuses_a_directory_with_other_data(tmp_path):
    (tmp_path / "cluster.toml").write_text("")
    with up(tmp_path, "--demo", *ONE_NODE) as demo:
        output = "".join(demo.process.communicate(timeout=DEADLINE_S))
    assert 0 != demo.process.returncode
    assert "--demo needs a new ledger" in output
    assert ["cluster.toml"] == [path.name for path in tmp_path.iterdir()]
