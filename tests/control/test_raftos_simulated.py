"""Validates the harness by running raftos in the simulator under our own checkers.

The checkers report the violations of raftos. They report nothing for raftos without faults, or
for our own core under the same faults. A repair of raftos ends the violations that it concerns.
"""

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from bitnexus.cluster.checker.check import WriteOutcome
from bitnexus.cluster.simulation.faults import SimulatedFault
from bitnexus.cluster.simulation.world import simulate as simulate_ours
from tests.cluster.simulation.search import Narrowed, search, seeds_of
from tests.control import raftos_repaired
from tests.control.raftos_node import Disk
from tests.control.raftos_world import scenario, simulate
from tests.house_rules import ROOT

pytestmark = pytest.mark.control
THOROUGH = pytest.mark.thorough

LOST = "acknowledged means present"
FORGOTTEN = "a vote is kept"
TWO_LEADERS = "Election Safety"
POWER_CUTS = Narrowed(
    0, 3, 20.0, clients=1, faults={SimulatedFault.CRASH_ONE: 60, SimulatedFault.CRASH_ALL: 30}
)
CRASHES = {SimulatedFault.CRASH_ONE, SimulatedFault.CRASH_MAJORITY, SimulatedFault.CRASH_ALL}


def runs(raftos, first, folder):
    """Yield the results of a scenario with the seeds 0, 1, 2 and so on."""
    return (simulate(raftos, run, folder / str(run.seed)) for run in seeds_of(first))


def find_all(rules, results):
    """Return the results up to the first with which each of the rules has been broken."""
    seen = []

    def completes(result):
        seen.append(result)
        return all(any(rule in each.findings for each in seen) for rule in rules)

    search(results, completes)
    return seen


@pytest.mark.parametrize(("seed", "nodes"), [(0, 3), (1, 3), (2, 3), (0, 5)])
def test_a_calm_raftos_breaks_nothing(raftos, tmp_path, seed, nodes):
    """Without faults, raftos elects one leader and replicates everything."""
    result = simulate(raftos, scenario(seed, "calm", nodes=nodes), tmp_path)

    assert {} == result.findings
    assert 1 == result.elections
    assert {WriteOutcome.ACKNOWLEDGED} == set(result.fates)
    assert result.fates[WriteOutcome.ACKNOWLEDGED] > 50
    assert {} == result.errors


def test_under_chaos_raftos_breaks_election_safety_and_durability(raftos, tmp_path):
    """The findings are two leaders in one term, double votes, and lost acknowledged writes."""
    rules = LOST, FORGOTTEN, TWO_LEADERS
    results = find_all(rules, runs(raftos, scenario(0, "chaos"), tmp_path))

    finding = next(one.findings[TWO_LEADERS] for one in results if TWO_LEADERS in one.findings)
    assert finding.detail.startswith("two leaders in term ")


def test_raftos_needs_no_crash_to_forget_its_vote(raftos, tmp_path):
    """Network faults alone make raftos forget a vote and revert committed entries."""
    rules = FORGOTTEN, "State Machine Safety"
    results = find_all(rules, runs(raftos, scenario(0, "network"), tmp_path))

    assert all(CRASHES.isdisjoint(result.faults) for result in results)


def test_durable_writes_end_a_loss_after_a_power_cut(raftos, tmp_path):
    def is_repaired(run):
        if (
            not {LOST, TWO_LEADERS}
            <= simulate(raftos, run, tmp_path / f"{run.seed}").findings.keys()
        ):
            return False
        with raftos_repaired.writes_are_durable(raftos):
            return LOST not in simulate(raftos, run, tmp_path / f"durable {run.seed}").findings

    faults = {
        SimulatedFault.CRASH_ONE: 24,
        SimulatedFault.CRASH_MAJORITY: 6,
        SimulatedFault.CRASH_ALL: 6,
    }
    search(seeds_of(replace(POWER_CUTS, faults=faults)), is_repaired)


def test_kept_votes_end_the_violations_that_durable_writes_leave(raftos, tmp_path):
    """Other defects of raftos remain, so a few runs with both repairs still have a finding."""

    def is_repaired(run):
        if TWO_LEADERS not in simulate(raftos, run, tmp_path / f"{run.seed}").findings:
            return False
        with raftos_repaired.votes_are_kept(raftos):
            findings = simulate(raftos, run, tmp_path / f"kept {run.seed}").findings
        assert {FORGOTTEN, TWO_LEADERS}.isdisjoint(findings)
        return not findings

    with raftos_repaired.writes_are_durable(raftos):
        search(seeds_of(POWER_CUTS), is_repaired)


@pytest.mark.parametrize(
    "profile", ["chaos", *(pytest.param(each, marks=THOROUGH) for each in ("disk", "network"))]
)
def test_our_own_core_breaks_nothing_under_the_same_faults(profile):
    """The faults and checks are the same, so the violations are caused by raftos."""
    ours = [simulate_ours(scenario(seed, profile)) for seed in range(4)]

    assert [None] * len(ours) == [result.violation for result in ours]
    assert all(result.faults for result in ours)


DIGEST = """
import json, sys
from pathlib import Path
from tests.control import raftos_adapter
from tests.control.raftos_world import scenario, simulate
raftos = raftos_adapter.patched_raftos()
raftos_adapter.configure(raftos, log_path=sys.argv[1])
result = simulate(raftos, scenario(int(sys.argv[2]), "chaos"), Path(sys.argv[1]))
print(json.dumps([result.trace_hash, sorted(result.findings)]))
"""


def digest_in_a_process(folder, seed, hash_seed):
    """Run one scenario in a process with this hash seed."""
    done = subprocess.run(
        [sys.executable, "-c", DIGEST, str(folder), str(seed)],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        check=True,
    )
    return json.loads(done.stdout)


def test_a_seed_gives_the_same_run_in_every_process(raftos, tmp_path):
    results = enumerate(runs(raftos, scenario(0, "chaos"), tmp_path))
    seed, result = search(results, lambda pair: FORGOTTEN in pair[1].findings)
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"

    expected = [result.trace_hash, sorted(result.findings)]
    assert expected == digest_in_a_process(tmp_path / "again", seed, hash_seed)


def test_a_power_cut_leaves_what_was_written_back(tmp_path):
    (tmp_path / "kept").write_text("old")
    disk = Disk(tmp_path)
    disk.write_back()
    (tmp_path / "kept").write_text("new")
    (tmp_path / "lost").write_text("new")

    disk.cut_power()

    assert {"kept": "old"} == {file.name: file.read_text() for file in tmp_path.iterdir()}
