"""`bitnexus simulate`: exit codes, the summary, JSON, and the trace of a failure."""

import json
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count, islice

import pytest
from typer.testing import CliRunner

from bitnexus.cluster.cli.app import app
from bitnexus.cluster.cli.testing import simulate
from bitnexus.cluster.cli.testing.simulate import SimulateOptions, parse_seeds, run_simulate
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.simulation import world
from bitnexus.cluster.simulation.campaign import Summary
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.walks.chains import DurableChain
from bitnexus.consensus.append_entries import AppendHandler
from tests.cluster.simulation.defects import DEFECTS, Defect, replaced
from tests.cluster.simulation.search import default_runs, find_violation, search

WALKS_ONLY = Defect(
    "a walk's disk ignores a save",
    ((DurableChain, "apply", replaced(lambda *_: None)),),
    "unsaved",
)


def options(folder, **changed):
    """A small campaign in one process."""
    given = {
        "seeds": "0:2",
        "replay": None,
        "nodes": 3,
        "minutes": 0.05,
        "profile": "chaos",
        "clients": 3,
        "without": (),
        "workers": 1,
        "trace_dir": folder,
        "as_json": False,
    }
    return SimulateOptions(**{**given, **changed})


def test_a_clean_campaign_shows_what_it_did(tmp_path, capsys):
    assert ExitCode.OK == run_simulate(options(tmp_path))
    shown = capsys.readouterr().out
    assert "violations  0" in shown
    assert shown.endswith("Check passed: 2 seeds, no violations.\n")
    assert re.search(r"leaders elected +\d+ +2\n", shown)
    assert re.search(r"evictions from the transfer cache +0 +0\n", shown)
    assert [] == list(tmp_path.iterdir())


def test_a_violation_is_reported_with_its_seed_and_trace(tmp_path, capsys):
    """The command exits with 1, prints a replay command, and writes a trace of the violation."""
    defect = next(each for each in DEFECTS if each.name == "a minority commits")
    with defect.planted():
        assert ExitCode.FAILED == run_simulate(options(tmp_path, as_json=True))
    document = json.loads(capsys.readouterr().out)
    assert 0 == document["violations"][0]["seed"]
    assert "--replay 0" in document["violations"][0]["replay"]
    assert "--workload records" in document["violations"][0]["replay"]
    (trace,) = tmp_path.iterdir()
    assert [str(trace)] == document["traces"]
    lines = trace.read_text().splitlines()
    assert "seed 0, 3 nodes" in lines[0]
    assert any("VIOLATION" in line for line in lines[-8:]), "its words may take a few lines"


def test_the_first_failure_is_minimized_before_the_next_seed_runs(tmp_path):
    campaign = "simulate --seeds 0:2 --nodes 3 --minutes 0.05 --profile chaos --workers 1"
    campaign += f" --workload records --trace-dir {tmp_path}"
    with next(each for each in DEFECTS if each.name == "a minority commits").planted():
        done = CliRunner().invoke(app, shlex.split(campaign))
    assert done.stderr.index("minimized, seed 0") < done.stderr.index("--replay 1")
    assert 1 == done.stderr.count("minimized")
    assert "random faults that remain: none" in done.stdout
    assert "--only none" in done.stdout
    conditions = f"conditions: {replace(from_seed(0), workload='records').conditions.describe()}\n"
    assert conditions in done.stdout
    assert conditions in next(tmp_path.iterdir()).read_text()


def test_a_minimized_report_names_only_the_faults_in_its_trace(tmp_path, monkeypatch):
    """Without any run to minimize, the scenario keeps many kinds that it never injects."""
    monkeypatch.setattr("bitnexus.cluster.simulation.campaign.MAX_RUNS", 0)

    def names_a_fault(seed):
        directory = tmp_path / str(seed)
        directory.mkdir()
        command = f"simulate --seeds {seed} --profile chaos --json --trace-dir {directory}"
        done = CliRunner().invoke(app, shlex.split(command))
        document = json.loads(done.stdout)
        if not document["violations"]:
            return False
        (trace,) = directory.iterdir()
        traced = set(re.findall(r"FAULT ([^:\n]+)", trace.read_text()))
        named = document["shrunk"]["faults"]
        assert f"random faults that remain: {', '.join(named) or 'none'}\n" in done.stderr
        assert set(named) <= traced
        assert set(named) < set(document["violations"][0]["faults"])
        return bool(named)

    seeds = count()
    with next(each for each in DEFECTS if each.name == "a minority commits").planted():
        for _ in range(3):
            search(seeds, names_a_fault)


def test_a_liveness_failure_shows_the_progress_and_the_dropped_messages(tmp_path, capsys):
    def reject(handler, *_):
        handler._dropped["invalid block: planted"] += 1
        return False

    with Defect("no block is valid", ((AppendHandler, "_enter", replaced(reject)),), "").planted():
        run_simulate(options(tmp_path, replay=0, profile="calm", workload="records", as_json=True))
    (found,) = json.loads(capsys.readouterr().out)["violations"]
    assert re.search(r"tracks node\d as \(\w+, match 0, next \d", found["violation"])
    assert re.search(r"has dropped \(.*invalid block: planted: \d", found["violation"])


def test_only_selects_kinds_of_fault():
    command = shlex.split("simulate --profile chaos --minutes 0.05 --json --only")

    def injects_both(seed):
        done = CliRunner().invoke(app, [*command, "loss, reorder", "--seeds", str(seed)])
        injected = json.loads(done.stdout)["faults"].keys()
        assert injected <= {"loss", "reorder"}
        return len(injected) == 2

    search(count(), injects_both)
    wrong = CliRunner().invoke(app, [*command, "loss,lose"])
    assert ExitCode.USAGE == wrong.exit_code
    assert "unknown fault 'lose'" in wrong.stderr


def shrunk_replay_command(defect, campaign):
    """Return the replay command of the shrunk run, after checking that it fails the same way."""
    _, *options = shlex.split(campaign)
    with defect.planted():
        first = CliRunner().invoke(app, ["simulate", *options])
        shrunk = json.loads(first.stdout)["shrunk"]
        command = [*shlex.split(shrunk["replay"])[1:], *options[-2:], "--json"]
        again = CliRunner().invoke(app, command)
    assert ExitCode.FAILED == first.exit_code
    assert ExitCode.FAILED == again.exit_code
    assert "--without" not in command
    assert shrunk["replay"] in first.stderr
    assert [shrunk] == json.loads(again.stdout)["violations"]
    return command


@pytest.mark.thorough
def test_the_shrunk_replay_command_reproduces_the_failure(tmp_path):
    """The command fails only while the defect is planted."""
    defect = next(each for each in DEFECTS if each.name == "a save does not truncate")
    scenarios = (
        replace(run, workload="records", seconds=12.0, profile="chaos", nodes=5, clients=6)
        for run in default_runs()
    )
    with defect.planted():
        seed = find_violation(defect.found_by, map(world.simulate, scenarios)).scenario.seed
    campaign = f"simulate --workload records --seeds {seed} --minutes 0.2 --workers 1 --json"
    campaign += " --profile chaos --nodes 5 --clients 6"
    campaign += f" --trace-dir {tmp_path}"
    command = shrunk_replay_command(defect, campaign)
    assert "--only" in command
    assert ExitCode.OK == CliRunner().invoke(app, command).exit_code


@pytest.mark.parametrize("given", [[], ["--clients", "4"], ["--workload", "payments"]])
def test_a_replay_reproduces_the_settings_that_a_seed_chose(given, tmp_path):
    def violation(*words):
        done = CliRunner().invoke(app, [*words, "--json", "--trace-dir", str(tmp_path)])
        (found,) = (each for each in json.loads(done.stdout)["violations"] if each["walk"] is None)
        assert found["replay"] in done.stderr
        return found

    with next(each for each in DEFECTS if each.name == "a minority commits").planted():
        first = violation("simulate", "--seeds", "2", *given)
        assert shlex.join(given) in first["replay"]
        assert first == violation(*shlex.split(first["replay"])[1:])
        assert first == violation("simulate", "--replay", "2", *given)


def test_a_replay_writes_its_trace(tmp_path, capsys):
    """Replaying a seed twice writes the same trace."""
    assert ExitCode.OK == run_simulate(options(tmp_path, replay=7))
    (trace,) = tmp_path.iterdir()
    assert f"trace: {trace}" in capsys.readouterr().out
    first = trace.read_text()
    assert ExitCode.OK == run_simulate(options(tmp_path, replay=7))
    assert first == trace.read_text()


def test_a_scenario_is_simulated_by_its_name(tmp_path):
    """The scenario sets the nodes, duration and faults, and a failure can be replayed."""
    campaign = "simulate --scenario ganesan-2017 --workload records --seeds 0:2 --workers 1 --json"
    campaign += f" --trace-dir {tmp_path}"
    clean = CliRunner().invoke(app, shlex.split(campaign))
    document = json.loads(clean.stdout)
    assert ExitCode.OK == clean.exit_code
    assert 28 < document["simulated_s"] < 38
    assert document["faults"].items() >= {"disk-full": 4, "crash-loop": 2}.items()
    defect = next(each for each in DEFECTS if each.name == "a full disk is acknowledged")
    assert "--scenario" in shrunk_replay_command(defect, campaign)
    (trace,) = {file.name for file in tmp_path.iterdir()}
    assert trace.startswith("simulation-ganesan-2017-")


def test_a_skipped_fault_of_a_scenario_makes_the_check_incomplete():
    command = shlex.split("simulate --scenario consul-13037 --minutes 0.03 --seeds 4")
    shown, as_json = (CliRunner().invoke(app, [*command, *more]) for more in ([], ["--json"]))
    assert (ExitCode.INPUT, ExitCode.INPUT) == (shown.exit_code, as_json.exit_code)
    assert "Check incomplete: in 1 of 1 run" in shown.stdout
    assert "Check passed" not in shown.stdout
    faults = [
        "duplicate-identity: it needs real processes",
        "wrong-cluster: the run ended before it could begin",
    ]
    assert [{"seed": 4, "faults": faults}] == json.loads(as_json.stdout)["incomplete"]


def test_an_unknown_scenario_is_an_input_error(tmp_path):
    wrong = CliRunner().invoke(app, ["simulate", "--scenario", "githup-2018", "--seeds", "0"])
    assert ExitCode.INPUT == wrong.exit_code


@pytest.mark.parametrize(("text", "seeds"), [("3:6", [3, 4, 5]), ("9", [9])])
def test_seeds_are_a_range_or_one(text, seeds):
    assert seeds == list(parse_seeds(text))


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        *((text, "must be FIRST:END") for text in ("", "a:b", "1:2:3")),
        *((text, "must exceed FIRST") for text in ("5:5", "9:3")),
    ],
)
def test_wrong_seeds_are_refused(text, reason):
    with pytest.raises(CommandError, match=reason) as caught:
        parse_seeds(text)
    assert ExitCode.USAGE == caught.value.exit_code


@pytest.mark.parametrize(
    ("given", "note"),
    [
        ("--only 'loss,database down'", "the profile swarm lacks: database down"),
        ("--profile calm --only loss", "the profile calm lacks: loss"),
        ("--scenario github-2018 --only loss", "the profile calm lacks: loss"),
        ("--replay 1 --profile calm", "--seeds is ignored, because --replay runs only seed 1"),
        ("--only loss", None),
        ("--profile calm --only none", None),
    ],
)
def test_an_option_without_effect_gets_a_note(given, note, tmp_path, monkeypatch):
    monkeypatch.setattr(simulate, "run_campaign", lambda *_, **__: Summary())
    command = f"simulate --seeds 0:2 --minutes 0.001 --trace-dir {tmp_path} {given}"
    done = CliRunner().invoke(app, shlex.split(command))
    assert ExitCode.OK == done.exit_code
    assert re.fullmatch(f"note: .*{note}\n" if note else "", done.stderr)


PAUSED_CAMPAIGN = """
import os, signal
from bitnexus.cluster.cli.main import main
from bitnexus.cluster.cli.testing import simulate

def pause_after_last_run(move, reports, done, result):
    if done == 2:
        os.write(1, b"paused\\n")
        signal.pause()

signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
signal.signal(signal.SIGINT, signal.default_int_handler)
simulate._report_run = pause_after_last_run
main()
"""
INTERRUPTED_CLEANUP = """
from multiprocessing.pool import Pool

def interrupt(*_):
    raise KeyboardInterrupt

Pool._terminate_pool = staticmethod(interrupt)
"""


@pytest.mark.parametrize(
    ("send", "number"),
    [
        (os.killpg, signal.SIGTERM),
        (os.killpg, signal.SIGHUP),
        pytest.param(os.kill, signal.SIGTERM, marks=pytest.mark.thorough),
        pytest.param(os.kill, signal.SIGHUP, marks=pytest.mark.thorough),
    ],
)
def test_a_signal_ends_the_command_and_its_workers_quietly(send, number):
    """An idle worker holds the task queue's lock. The pipes close when every child has ended."""
    with paused_campaign() as command:
        send(command.pid, number)
        output, errors = command.communicate(timeout=30)
    assert 128 + number == command.returncode
    assert b"" == output
    assert b"" == errors


def test_a_second_interrupt_during_the_cleanup_still_ends_the_workers():
    with paused_campaign(INTERRUPTED_CLEANUP) as command:
        os.killpg(command.pid, signal.SIGINT)
        command.communicate(timeout=30)
    assert ExitCode.INTERRUPTED == command.returncode


def test_a_closed_terminal_does_not_change_the_exit_code():
    controller, terminal = pty.openpty()
    with paused_campaign(stderr=terminal) as command:
        os.close(terminal)
        os.close(controller)
        os.killpg(command.pid, signal.SIGHUP)
        command.communicate(timeout=30)
    assert 128 + signal.SIGHUP == command.returncode


@contextmanager
def paused_campaign(prelude="", stderr=subprocess.PIPE):
    words = shlex.split("simulate --seeds 0:2 --profile calm --minutes 0.001 --workers 2")
    with subprocess.Popen(
        [sys.executable, "-c", prelude + PAUSED_CAMPAIGN, *words],
        stdout=subprocess.PIPE,
        stderr=stderr,
        env=os.environ | {"TERM": "xterm"},
        start_new_session=True,
    ) as command:
        try:
            assert b"paused\n" == command.stdout.readline()
            yield command
        finally:
            with suppress(ProcessLookupError):
                os.killpg(command.pid, signal.SIGKILL)


def test_a_replay_labels_the_passing_simulation_of_a_failing_walk(tmp_path):
    with WALKS_ONLY.planted():
        done = CliRunner().invoke(app, ["simulate", "--replay", "0", "--trace-dir", str(tmp_path)])
    walk_trace, label, simulation_trace = done.stdout.splitlines()[-3:]
    assert f"trace: {tmp_path}/simulation-walk-0.trace" == walk_trace
    assert "the simulation of seed 0 passed" == label
    assert simulation_trace.startswith(f"trace: {tmp_path}/simulation-swarm-")


def test_a_failing_walk_has_a_replay_command_and_a_short_trace(tmp_path):
    rest = ["--json", "--workers", "1", "--trace-dir", str(tmp_path)]
    with WALKS_ONLY.planted():
        first = CliRunner().invoke(app, ["simulate", "--seeds", "0", *rest])
        (found,) = json.loads(first.stdout)["violations"]
        (trace,) = tmp_path.iterdir()
        text = trace.read_text()
        trace.unlink()
        again = CliRunner().invoke(app, [*shlex.split(found["replay"])[1:], *rest])
    assert ExitCode.FAILED == first.exit_code
    assert ExitCode.FAILED == again.exit_code
    assert [found] == json.loads(again.stdout)["violations"]
    assert [str(trace)] == json.loads(first.stdout)["traces"]
    assert text == trace.read_text()
    assert len(text.splitlines()) < 60
    assert text.splitlines()[-1] in first.stderr


def test_walks_and_simulations_alternate_in_an_endless_range(monkeypatch):
    jobs = []

    def first_jobs(given, **_):
        jobs.extend(islice(given, 4))
        return Summary()

    monkeypatch.setattr(simulate, "run_campaign", first_jobs)
    run_simulate(SimulateOptions(seeds=f"5:{10**30}"))
    assert [5, from_seed(5), 6, from_seed(6)] == jobs
    jobs.clear()
    run_simulate(SimulateOptions(seeds="5:7", nodes=3))
    assert [5, 6] == [job.seed for job in jobs]


def test_the_default_seeds_are_new_and_are_printed_before_they_run(monkeypatch, capsys):
    ranges = []

    def note_seeds(jobs, **_):
        seeds = parse_seeds(re.search(r"--seeds (\S+)", capsys.readouterr().err)[1])
        assert list(seeds) == [job.seed for job in jobs if not isinstance(job, int)]
        ranges.append(seeds)
        return Summary()

    monkeypatch.setattr(simulate, "run_campaign", note_seeds)
    for _ in range(2):
        run_simulate(SimulateOptions(as_json=True))
        assert ranges[-1] == parse_seeds(json.loads(capsys.readouterr().out)["seeds"])
    assert [100, 100] == list(map(len, ranges))
    assert ranges[0] != ranges[1]
