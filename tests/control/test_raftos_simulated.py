"""Validates the harness by running raftos in the simulator under our own checkers.

The checkers report the violations of raftos. They report nothing for raftos without faults, for
raftos with its two worst defects repaired, or for our own core under the same faults. Results of
seeds 0 to 19, with three nodes and 20 s each:

    profile   two leaders in one term   a second vote in one term   acknowledged, then lost
    calm      none                      none                        none
    chaos     8, 17                     9 seeds                     6 seeds
    disk      11 seeds                  14 seeds                    12 seeds
    network   none                      7 seeds                     6 seeds
"""

import json
import os
import subprocess
import sys

import pytest

from bitnexus.cluster.checker.check import WriteOutcome
from bitnexus.cluster.simulation.faults import SimulatedFault
from bitnexus.cluster.simulation.world import simulate as simulate_ours
from tests.control import raftos_repaired
from tests.control.raftos_node import Disk
from tests.control.raftos_world import scenario, simulate
from tests.house_rules import ROOT

pytestmark = pytest.mark.control
THOROUGH = pytest.mark.thorough

LOST = "acknowledged means present"
SEEDS = (1, 2, 3, 8)
FORGETFUL_SEEDS = (2,)
CRASH_SEEDS = (3, 5, 21)
"""Seeds with two leaders in one term: two because files lose data, one because of raftos."""
CRASHES = {SimulatedFault.CRASH_ONE, SimulatedFault.CRASH_MAJORITY, SimulatedFault.CRASH_ALL}


def campaign(raftos, profile, folder, seeds=SEEDS):
    """Run several seeds of a profile, each in its own directory."""
    return {
        seed: simulate(raftos, scenario(seed, profile), folder / f"{profile} {seed}")
        for seed in seeds
    }


def seeds_that_break(rule, results):
    return [seed for seed, result in results.items() if rule in result.findings]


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
    results = campaign(raftos, "chaos", tmp_path)

    assert [] != seeds_that_break(LOST, results)
    assert [] != seeds_that_break("a vote is kept", results)
    guilty = seeds_that_break("Election Safety", results)
    assert [] != guilty
    for seed in guilty:
        assert results[seed].findings["Election Safety"].detail.startswith("two leaders in term ")


def test_raftos_needs_no_crash_to_forget_its_vote(raftos, tmp_path):
    """Network faults alone make raftos forget a vote and revert committed entries."""
    results = campaign(raftos, "network", tmp_path, FORGETFUL_SEEDS)

    assert all(CRASHES.isdisjoint(result.faults) for result in results.values())
    assert [] != seeds_that_break("a vote is kept", results)
    assert [] != seeds_that_break("State Machine Safety", results)


@pytest.mark.parametrize(
    ("repair", "expected"),
    [
        pytest.param(raftos_repaired.nothing, {"Election Safety", LOST}, id="as it is"),
        pytest.param(raftos_repaired.writes_are_durable, {"Election Safety"}, id="durable writes"),
        pytest.param(raftos_repaired.both, set(), id="durable writes and votes kept"),
    ],
)
def test_repaired_defect_is_no_longer_reported(raftos, tmp_path, repair, expected):
    """With fsync no acknowledged write is lost, and with votes kept too, nothing is found."""
    with repair(raftos):
        results = campaign(raftos, "disk", tmp_path, CRASH_SEEDS)

    found = {rule for result in results.values() for rule in result.findings}
    assert expected == (found & {"Election Safety", LOST} if expected else found)
    assert all(not CRASHES.isdisjoint(result.faults) for result in results.values())


@pytest.mark.parametrize(
    "profile", ["chaos", *(pytest.param(each, marks=THOROUGH) for each in ("disk", "network"))]
)
def test_our_own_core_breaks_nothing_under_the_same_faults(profile):
    """The seeds, faults and checks are the same, so the violations are caused by raftos."""
    ours = [simulate_ours(scenario(seed, profile)) for seed in SEEDS]

    assert [None] * len(SEEDS) == [result.violation for result in ours]
    assert all(result.faults for result in ours)


DIGEST = """
import json, sys
from pathlib import Path
from tests.control import raftos_adapter
from tests.control.raftos_world import scenario, simulate
raftos = raftos_adapter.patched_raftos()
raftos_adapter.configure(raftos, log_path=sys.argv[1])
result = simulate(raftos, scenario(8, "chaos"), Path(sys.argv[1]))
print(json.dumps([result.trace_hash, sorted(result.findings)]))
"""


def digest_in_a_process(folder, hash_seed):
    """Run one scenario in a process with this hash seed."""
    done = subprocess.run(
        [sys.executable, "-c", DIGEST, str(folder)],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        check=True,
    )
    return json.loads(done.stdout)


def test_a_seed_gives_the_same_run_in_every_process(raftos, tmp_path):
    first, second = (digest_in_a_process(tmp_path / seed, seed) for seed in ("1", "2"))

    assert first == second
    assert "Election Safety" in first[1]


def test_a_power_cut_leaves_what_was_written_back(tmp_path):
    (tmp_path / "kept").write_text("old")
    disk = Disk(tmp_path)
    disk.write_back()
    (tmp_path / "kept").write_text("new")
    (tmp_path / "lost").write_text("new")

    disk.cut_power()

    assert {"kept": "old"} == {file.name: file.read_text() for file in tmp_path.iterdir()}
