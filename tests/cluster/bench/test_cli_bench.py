"""`bitnexus bench`: its errors, result files and output, and short real runs."""

import json
import resource
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from bitnexus.cluster.bench.figures import COPY_WORKLOADS, Measure, Result, Workload, read_result
from bitnexus.cluster.bench.loads import LOADS
from bitnexus.cluster.bench.plan import LEDGER, Plan
from bitnexus.cluster.bench.run import measure
from bitnexus.cluster.errors import ExitCode
from tests.node.cli_stage import run
from tests.programs import require_program

RESULTS = Path(__file__).parents[3] / "tools/bench/results"
KEPT = sorted(RESULTS.glob("*.json"))


def test_a_short_run_measures_a_real_cluster(tmp_path: Path) -> None:
    """The result is printed and saved, and compares as equal to itself."""
    file = tmp_path / "result.json"
    options = ("--quick", "--only", "sequential submits", "--output", file, "--json")
    measured = run("bench", *options)

    assert ExitCode.OK == measured.code, measured.stderr
    result = read_result(file)
    assert json.loads(msgspec.json.encode(result)) == measured.document
    assert () == result.skipped
    wanted = [Measure.P50_MS, Measure.P99_MS, Measure.CPU_MS_PER_1000]
    assert wanted == [one.measure for one in result.figures]
    assert {Workload.SEQUENTIAL} == {one.workload for one in result.figures}
    assert all(one.value > 0 for one in result.figures)
    shown = run("bench", "show", file)
    assert "sequential submits" in shown.stdout
    compared = run("bench", "compare", file, file, "--json").document
    assert {"same"} == {one["verdict"] for one in compared}
    assert "same" in run("bench", "compare", file, file).stdout


@pytest.mark.asyncio
@pytest.mark.thorough
async def test_every_plain_load_and_a_failover_are_measured_on_real_clusters() -> None:
    require_program("wrk")
    workloads = frozenset({*LOADS, Workload.FAILOVER})
    plan = Plan(seconds=0.2, rounds=1, workloads=workloads, failovers=1)
    result = await measure(plan, report=lambda _line: None)

    assert () == result.skipped
    assert workloads == {one.workload for one in result.figures}
    assert [LEDGER] == [one.name for one in result.subjects]


def test_nodes_may_take_all_connections_of_a_load(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes inherit the command's open-file limit, and use a quarter of it for connections."""
    limits: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_024, 1 << 20))
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))

    async def stop(_: Plan, *, report: Callable[[str], None]) -> Result:
        report("measured")
        raise KeyboardInterrupt

    monkeypatch.setattr("bitnexus.cluster.cli.testing.bench.measure", stop)
    run("bench")

    ((soft, _),) = limits
    assert soft > 1_024


def test_unknown_workload_is_refused() -> None:
    """The error lists all workloads."""
    refused = run("bench", "--only", "everything")

    assert ExitCode.USAGE == refused.code
    assert "sequential submits" in refused.error


@pytest.mark.parametrize("workload", sorted(COPY_WORKLOADS))
def test_a_workload_of_the_copy_names_the_program_that_runs_it(workload):
    refused = run("bench", "--only", workload)

    assert ExitCode.USAGE == refused.code
    assert "python -m tools.bench" in refused.error


def test_a_file_without_results_is_refused(tmp_path: Path) -> None:
    for words in (("show", tmp_path / "none"), ("compare", tmp_path / "none", tmp_path / "none")):
        refused = run("bench", *words)
        assert ExitCode.INPUT == refused.code
        assert refused.error.startswith("cannot read")


@pytest.mark.parametrize("file", KEPT, ids=lambda file: file.stem)
def test_every_result_that_was_kept_is_shown(file: Path) -> None:
    """Results of any command are shown with their commit."""
    shown = run("bench", "show", file)

    assert ExitCode.OK == shown.code, shown.stderr
    assert json.loads(file.read_bytes())["commit"] in shown.stdout


def test_results_are_shown_before_they_are_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def measured(*_: object, **__: object) -> Result:
        return read_result(RESULTS / "loopback.json")

    monkeypatch.setattr("bitnexus.cluster.cli.testing.bench.measure", measured)
    output = tmp_path / "none" / "result.json"
    result = run("bench", "--output", output)

    assert ExitCode.FAILED == result.code
    assert "batched transfers" in result.stdout
    assert f"cannot write {output}" in result.error
