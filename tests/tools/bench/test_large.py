"""The benchmark of a large ledger, at small sizes and without a memory limit."""

import re

import pytest

from tools.bench import large_jobs
from tools.bench.large import main


def test_the_synthetic_table_is_measured(tmp_path, capsys):
    for step in ("merge", "lookups"):
        main([step, str(tmp_path), "--ids", "100000", "--memory-mib", "0"])
    jobs = re.findall(r"(?m)^(.*?) +100,000 ", capsys.readouterr().out)
    assert ["largest merge", "loading the filters", "one new id", "100 new ids"] == jobs


@pytest.mark.cluster
@pytest.mark.thorough
def test_an_interrupted_build_resumes_and_every_job_is_compared(tmp_path, monkeypatch, capsys):
    for name in ("CALLS", "BATCHES", "REFUNDS"):
        monkeypatch.setattr(large_jobs, name, 16)
    (tmp_path / "2000.partial/node1").mkdir(parents=True)
    options = [str(tmp_path), "--transfers", "2000", "8000", "--accounts", "1000"]
    main(["build", *options])
    main(["measure", *options, "--rounds", "1", "--memory-mib", "0"])
    assert 8 == len(re.findall(r"growth +[\d.]+x", capsys.readouterr().out))
