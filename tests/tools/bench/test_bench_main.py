"""The `tools.bench` command: its subjects, its output files and its exit status."""

import resource
import sys

import pytest

from bitnexus.cluster.bench.figures import (
    BenchError,
    Figure,
    Machine,
    Measure,
    Result,
    Subject,
    Workload,
    read_result,
)
from bitnexus.cluster.bench.plan import LEDGER, QUICK
from tools.bench import __main__ as command

RESULT = Result(
    measured_at="2026-01-01T00:00:00+00:00",
    commit="0",
    machine=Machine("cpu", 2, 4096, "6", "ext4"),
    versions={},
    seconds=1.0,
    rounds=1,
    subjects=(Subject("etcd", "3", "on the disks of a majority, fsynced"),),
    figures=(
        Figure(LEDGER, Workload.SINGLE_64, Measure.PER_S, 5_000.0),
        Figure("etcd", Workload.SINGLE_64, Measure.PER_S, 4_000.0),
    ),
)


class FakeRun:
    """A fake `run_all` that records its arguments."""

    def __init__(self, result):
        self._result = result
        self.plans = []
        self.names = []

    async def __call__(self, plan, peers, *, with_ledger, report, baseline):
        report("measured")
        self.baseline = baseline
        self.plans.append(plan)
        self.names.append([LEDGER] * with_ledger + [peer.name for peer in peers])
        return self._result


def run(monkeypatch, result, *arguments):
    """Run the command, and return its status and the fake that recorded its calls."""
    measuring = FakeRun(result)
    monkeypatch.setattr(command, "run_all", measuring)
    monkeypatch.setattr(sys, "argv", ["tools.bench", *arguments])
    return command.main(), measuring


def test_the_result_is_shown_kept_and_drawn(monkeypatch, capsys, tmp_path):
    """Ratios go to stdout, progress to stderr, and the files to the given paths."""
    output, pictures = tmp_path / "result.json", tmp_path / "new"
    files = ("--output", str(output), "--pictures", str(pictures))
    status, measuring = run(monkeypatch, RESULT, "--quick", "--rounds", "2", *files)

    shown = capsys.readouterr()
    assert (0, "measured\n") == (status, shown.err)
    assert "1.25" in shown.out
    assert RESULT == read_result(output)
    assert ["ratios.svg"] == [path.name for path in pictures.iterdir()]
    assert [(QUICK.seconds, 2)] == [(plan.seconds, plan.rounds) for plan in measuring.plans]
    assert [[LEDGER, *(peer.name for peer in command.PEERS)]] == measuring.names


def test_a_baseline_is_passed_to_the_run(monkeypatch):
    _, measuring = run(monkeypatch, RESULT, "--baseline", sys.executable)
    assert sys.executable == str(measuring.baseline)


def test_a_missing_baseline_is_refused_before_any_measurement(monkeypatch, capsys):
    status, measuring = run(monkeypatch, RESULT, "--baseline", "missing/python")
    assert (1, []) == (status, measuring.plans)
    assert "missing/python is not an executable file" in capsys.readouterr().err


def test_workloads_are_chosen_by_their_names(monkeypatch):
    chosen = ("--workload", "sequential submits", "--workload", "batched submits")
    (plan,) = run(monkeypatch, RESULT, *chosen)[1].plans
    assert {Workload.SEQUENTIAL, Workload.BATCHED} == plan.workloads


def test_open_file_limit_is_raised(monkeypatch):
    """The servers inherit the limit, and refuse connections if it is low."""
    limits = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_024, 4_096))
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))
    run(monkeypatch, RESULT)

    assert [(4_096, 4_096)] == limits


def test_a_run_that_measured_nothing_fails(monkeypatch):
    """This happens if none of the requested subjects is installed."""
    empty = Result(
        measured_at="", commit="", machine=RESULT.machine, versions={}, seconds=1.0, rounds=1
    )

    assert 1 == run(monkeypatch, empty, "--only", "etcd")[0]


def test_unwritable_output_is_reported_after_the_figures(monkeypatch, capsys, tmp_path):
    """A mistyped path must not lose an hour of measurements."""
    status, _ = run(monkeypatch, RESULT, "--output", str(tmp_path / "none" / "result.json"))

    shown = capsys.readouterr()
    assert 1 == status
    assert "1.25" in shown.out
    assert "tools.bench: cannot write" in shown.err


def test_ctrl_c_is_one_line(monkeypatch, capsys):
    """The servers are stopped, and no traceback is printed."""

    async def interrupted(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(command, "run_all", interrupted)
    monkeypatch.setattr(sys, "argv", ["tools.bench"])

    assert (130, "tools.bench: interrupted\n") == (command.main(), capsys.readouterr().err)


def test_subjects_are_chosen_by_a_part_of_their_name():
    """Matching ignores case, and the error for an unknown name lists all names."""
    assert (True, command.PEERS) == command.choose([])
    with_ledger, peers = command.choose(["sql"])
    assert (False, 1) == (with_ledger, len(peers))
    with_ledger, peers = command.choose([LEDGER, "ETCD"])
    assert (True, ["etcd"]) == (with_ledger, [peer.name for peer in peers])
    with pytest.raises(BenchError, match="no subject matches 'consul'; choose from: bitnexus"):
        command.choose(["etcd", "consul"])
