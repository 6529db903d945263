"""`bitnexus bench`: its errors, result files and output, and short real runs."""

from __future__ import annotations

import json
import resource
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import pytest

from bitnexus.cluster.bench import overload
from bitnexus.cluster.bench.figures import Growth, Measure, Workload, read_result
from bitnexus.cluster.bench.many_accounts import OWN_WORKLOADS
from bitnexus.cluster.bench.plan import LEDGER, Plan
from bitnexus.cluster.bench.run import measure
from bitnexus.cluster.errors import ExitCode
from tests.node.cli_stage import run
from tests.programs import require_program
from tools.bench.copy_reads import COPY_LOADS

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.cluster.bench.figures import Result

RESULTS = Path(__file__).parents[3] / "tools/bench/results"
GROWTH = Path(__file__).with_name("growth_result.json")
KEPT = [*sorted(RESULTS.glob("*.json")), GROWTH]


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


@pytest.mark.thorough
def test_a_ledger_is_measured_while_it_grows(tmp_path: Path) -> None:
    """Every figure is present, saved and positive."""
    file = tmp_path / "growth.json"
    result = run("bench", "growth", "--transactions", "3000", "--output", file, "--json")

    assert ExitCode.OK == result.code, result.stderr
    assert json.loads(file.read_bytes()) == result.document
    (size,) = result.document["sizes"]
    assert 3_000 == size["transactions"]
    assert min(size.values()) > 0
    assert min(result.document["end"].values()) > 0
    odd = run("bench", "growth", "--transactions", "1500")
    assert (ExitCode.USAGE, True) == (odd.code, "not a multiple of 1000" in odd.error)


@pytest.mark.thorough
@pytest.mark.timeout(1200)  # each round waits for the date indexes
def test_a_ledger_of_many_accounts_is_compared_with_a_small_ledger() -> None:
    sizes = ("--accounts", "200", "--transfers", "2000", "--seconds", "1", "--rounds", "1")
    result = run("bench", "accounts", *sizes, "--json")

    assert ExitCode.OK == result.code, result.stderr
    for workload in (Workload.TRANSFER_COLD, *OWN_WORKLOADS):
        own = [one for one in result.document["figures"] if one["workload"] == workload]
        assert {LEDGER, "small ledger"} == {one["subject"] for one in own}


@pytest.mark.postgres
@pytest.mark.asyncio
@pytest.mark.thorough
async def test_everything_that_needs_no_wrk_runs_on_real_clusters() -> None:
    workloads = frozenset(
        {
            Workload.IDLE,
            Workload.MEMORY,
            Workload.SEQUENTIAL_FOLLOWER,
            Workload.CLIENT_64,
            Workload.BATCHED,
            Workload.STALL,
            Workload.OVERLOAD,
            Workload.FAILOVER_TUNED,
            Workload.CATCH_UP,
            Workload.VERIFY,
            Workload.CHECKPOINT,
            Workload.BARE_COPY,
            Workload.IMPORT_JSON,
            Workload.VERIFY_COMMAND,
        }
    )
    plan = Plan(
        seconds=0.2,
        rounds=1,
        workloads=workloads,
        failovers=1,
        transactions=1_500,
        file_rows=100,
        multiples=(0.5, 2.0),
    )
    result = await measure(plan, report=lambda _line: None)

    assert () == result.skipped
    assert workloads == {one.workload for one in result.figures}
    assert [LEDGER] == [one.name for one in result.subjects]
    assert [(0.5, 0.5), (2.0, 2.0)] == [
        (single.multiple, batches.multiple)
        for single, batches in zip(result.load[:2], result.load[2:], strict=True)
    ]


@pytest.mark.asyncio
@pytest.mark.thorough
async def test_clients_of_wrk_are_measured_on_a_real_cluster() -> None:
    """The workloads cover writes, single reads and page reads."""
    require_program("wrk")
    workloads = frozenset({Workload.SINGLE_64, Workload.LOCAL_READ_64, Workload.HISTORY})
    workloads |= {
        Workload.TRANSFER_HOT,
        Workload.BALANCE_64,
        Workload.MIXED,
        Workload.BATCHED_RANDOM,
    }
    plan = Plan(seconds=0.2, rounds=1, workloads=workloads)
    result = await measure(plan, report=lambda _line: None)

    assert () == result.skipped
    assert workloads == {one.workload for one in result.figures if one.measure is Measure.PER_S}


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
    assert soft // 4 > overload.CONNECTIONS


def test_unknown_workload_is_refused() -> None:
    """The error lists all workloads."""
    refused = run("bench", "--only", "everything")

    assert ExitCode.USAGE == refused.code
    assert "sequential submits" in refused.error


@pytest.mark.parametrize("workload", COPY_LOADS)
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


def test_growth_result_cannot_be_compared(tmp_path: Path) -> None:
    """A growth result can be neither compared nor drawn, and the error says what the file is."""
    for files in ((RESULTS / "loopback.json", GROWTH), (GROWTH, GROWTH)):
        refused = run("bench", "compare", *files)
        assert ExitCode.INPUT == refused.code
        assert f"{GROWTH} is a growth result" in refused.error
    refused = run("bench", "show", GROWTH, "--pictures", tmp_path)
    assert (ExitCode.FAILED, []) == (refused.code, list(tmp_path.iterdir()))


def test_results_are_shown_before_they_are_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def measured(*_: object, **__: object) -> Growth:
        return msgspec.json.decode(GROWTH.read_bytes(), type=Growth)

    monkeypatch.setattr("bitnexus.cluster.cli.testing.bench.measure_growth", measured)
    output = tmp_path / "none" / "growth.json"
    result = run("bench", "growth", "--output", output)

    assert ExitCode.FAILED == result.code
    assert "10,000,000" in result.stdout
    assert f"cannot write {output}" in result.error
