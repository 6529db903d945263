"""`bitnexus chaos check` and `report`: what they print, write and exit with; what `run` shows."""

import json
import resource
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from rich.console import Console

from bitnexus.cluster.chaos.history import Header, HistoryWriter
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.run import Run, RunOptions
from bitnexus.cluster.chaos.scenario import Scenario, find_scenario
from bitnexus.cluster.cli.testing.chaos import (
    ChaosOptions,
    _replay_command,
    _scenario,
    render_progress,
)
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.local import postgres
from tests.cluster.chaos.ledger_model import Model
from tests.cluster.chaos.mutations import mutated_history
from tests.node.cli_stage import run

HEADER = Header(format="bitnexus-history/1", scenario="x", seed=0, started="now", nodes=("node1",))


def written(path, lines):
    header = lines[0]
    with HistoryWriter(path, header) as writer:
        for line in lines[1:]:
            writer.append(line)
    return path


@pytest.fixture
def good(tmp_path):
    return written(tmp_path / "good", Model(Random(1)).run(100))


@pytest.fixture
def bad(tmp_path):
    return written(tmp_path / "bad", mutated_history("a_receipt_names_another_place", Random(1)))


def test_valid_history_exits_with_0(good):
    """The output lists the rules that checked something, and ends with the verdict."""
    result = run("chaos", "check", str(good))

    assert (0, "") == (result.code, result.stderr)
    assert "acknowledged writes are in the chain" in result.stdout
    last = result.stdout.splitlines()[-1]
    assert last.startswith("Check passed: 100 operations and 2 faults, ")


def test_violation_exits_with_1(bad):
    result = run("chaos", "check", str(bad))

    assert (1, "") == (result.code, result.stderr)
    assert "violated: acknowledged writes never change\n" in result.stdout
    assert "\n  line " in result.stdout


def test_truncated_history_exits_with_22(good):
    """A truncated history cannot be checked completely."""
    good.write_bytes(good.read_bytes()[:-5])
    result = run("chaos", "check", str(good))

    assert (22, "") == (result.code, result.stderr)
    assert "note: the last line is incomplete" in result.stdout


def test_invalid_history_is_reported_with_file_and_line(tmp_path):
    path = tmp_path / "history"
    path.write_text("{}\n")
    result = run("chaos", "check", str(path))

    assert (22, "") == (result.code, result.stdout)
    assert result.stderr.startswith(f"error: {path}, line 1: ")


def test_verdict_as_json(bad):
    """The JSON has every rule with its counts, and the original lines of each violation."""
    result = run("chaos", "check", str(bad), "--json")
    document = json.loads(result.stdout)
    broken = [rule for rule in document["rules"] if rule["breaches"]]

    assert (1, False, True) == (result.code, document["is_sound"], document["is_complete"])
    (rule,) = broken
    assert ("acknowledged stays as it was", 1) == (rule["rule"], rule["breaches"])
    (shown,) = rule["excerpt"]["lines"]
    assert json.loads(bad.read_text().splitlines()[shown["number"] - 1]) == shown["line"]


@pytest.mark.parametrize(("name", "code"), [("good", 0), ("bad", 1)])
def test_a_report_is_written(request, tmp_path, name, code):
    """The report replaces an older file, and the exit code is that of the verdict."""
    history = request.getfixturevalue(name)
    output = tmp_path / "report.html"
    output.write_text("old")
    result = run("chaos", "report", str(history), "-o", str(output))

    assert (code, "") == (result.code, result.stderr)
    assert result.stdout.endswith(f"wrote {output}\n")
    assert output.read_text().startswith("<!DOCTYPE html>")


@pytest.mark.parametrize("name", ["good", "./good", "sub/../good", "soft", "hard", "here/good"])
def test_a_report_never_overwrites_its_history(good, name, monkeypatch):
    monkeypatch.chdir(good.parent)
    Path("sub").mkdir()
    Path("soft").symlink_to(good)
    Path("hard").hardlink_to(good)
    Path("here").symlink_to(".")
    before = good.read_bytes()
    for history, output in ((str(good), name), (name, str(good))):
        result = run("chaos", "report", history, "-o", output)

        assert ExitCode.USAGE == result.code
        assert "would overwrite the input" in result.error
        assert before == good.read_bytes()


def test_a_report_that_cannot_be_written_is_named(good, tmp_path):
    result = run("chaos", "report", str(good), "-o", str(tmp_path / "none" / "report.html"))

    assert 1 == result.code
    assert "cannot write" in result.stderr


def test_only_the_default_run_draws_a_seed():
    drawn = [_scenario(ChaosOptions()) for _ in range(3)]

    assert len({one.seed for one in drawn}) > 1
    for one in drawn:
        assert f"bitnexus chaos run --seed {one.seed}" == _replay_command(ChaosOptions(), one)
        assert one == _scenario(ChaosOptions(seed=one.seed))
    assert find_scenario("slack-2022").seed == _scenario(ChaosOptions(scenario="slack-2022")).seed


def test_missing_postgres_is_omitted_unless_the_scenario_needs_it(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(postgres, "_WHEEL", "not_installed")
    file = tmp_path / "own.toml"
    file.write_text("name = 'own'\nstory = 'It has a copy.'\npostgres = true\n")

    assert not _scenario(ChaosOptions()).postgres
    assert "The run omits PostgreSQL" in capsys.readouterr().err
    for name in ("joyent-2015-lock", str(file)):
        result = run("chaos", "run", name, "--out", str(tmp_path / "out"))
        assert ExitCode.POSTGRES == result.code
        assert "needs PostgreSQL, but the extra `bitnexus-ledger[postgres]`" in result.error


def test_repeated_run_uses_the_next_free_directory(tmp_path, monkeypatch):
    """Repeating a report's command in the same directory must not overwrite the earlier run."""
    monkeypatch.chdir(tmp_path)
    for _ in range(3):
        result = run("chaos", "run", "--seed", "0", "--join", "nowhere")
        assert "error: nowhere contains no nodes" in result.stderr

    names = ["chaos-everything-0", "chaos-everything-0-2", "chaos-everything-0-3"]
    assert names == sorted(path.name for path in tmp_path.iterdir())


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["--workload", "acounts"], "--workload must be one of registers, bank, accounts"),
        (["--workload", "accounts", "--join", "nowhere"], "accounts cannot be used with --join"),
        (["--workload", "holds", "--join", "nowhere"], "holds cannot be used with --join"),
    ],
)
def test_an_impossible_workload_is_rejected(words, cause):
    result = run("chaos", "run", *words)

    assert 2 == result.code
    assert cause in result.error


def test_a_joined_cluster_gets_no_account_operations(tmp_path):
    """Default and built-in account workloads are omitted. A file that lists one is rejected."""
    file = tmp_path / "own.toml"
    file.write_text("name = 'own'\nstory = 'No workload is listed.'\n")
    for name in (None, "etcd-20418-pause", str(file)):
        scenario = _scenario(ChaosOptions(scenario=name, join="data"))
        assert {"accounts", "payments", "holds"}.isdisjoint(one.kind for one in scenario.workloads)
    file.write_text(file.read_text() + "[[workload]]\nkind = 'holds'\n")
    with pytest.raises(CommandError, match="holds cannot be used with --join"):
        _scenario(ChaosOptions(scenario=str(file), join="data"))


def test_error_names_a_directory_that_cannot_be_created(good):
    result = run("chaos", "run", "--out", str(good / "out"))

    expected = f"cannot use the output directory {good / 'out'}: Not a directory"
    assert (6, expected) == (result.code, result.error)


def test_clients_beyond_the_open_file_limit_are_refused(tmp_path, monkeypatch):
    """The check comes first, because a harness without descriptors would blame the cluster."""
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_024, 4_096))
    scenario = tmp_path / "overload.toml"
    scenario.write_text(
        "name = 'overload'\nstory = 'Too many.'\n[[workload]]\nkind = 'bursts'\nclients = 40\n"
    )
    result = run("chaos", "run", str(scenario), "--out", str(tmp_path / "out"))
    assert ExitCode.CONFIG == result.code
    assert "need 7936 open files, but the hard limit is 4096" in result.error
    assert not (tmp_path / "out").exists()


def test_the_table_of_nodes_begins_below_the_bar(tmp_path):
    at_once = Scenario(name="x", story="x", postgres=False, duration_s=1e-6, quiet_s=0)
    run = Run(RunOptions(scenario=at_once, out=tmp_path))
    run.site.nodes["node1"] = SimpleNamespace()
    console = Console(width=80)
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer, console.capture() as shown:
        run.journal = Journal(writer)
        console.print(render_progress(run))
    _, bar, heading, node, *_ = shown.get().splitlines()

    assert {"━"} == set(bar.strip())
    assert heading.index("state") == node.index("no response")
