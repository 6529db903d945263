"""Each built-in scenario detects its planted defects in docs/reference/spec/scenarios.md."""

import asyncio
import re
import time
from dataclasses import replace
from functools import partial

import msgspec
import pytest

from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.history import HistoryReader
from bitnexus.cluster.chaos.run import Run, RunOptions
from bitnexus.cluster.chaos.scenario import Workload, find_scenario, library
from bitnexus.cluster.checker.bank_invariants import BankRule
from bitnexus.cluster.simulation.plans import from_file
from bitnexus.cluster.simulation.world import simulate
from tests.cluster.chaos.driver import defective_command
from tests.cluster.simulation.defects import DEFECTS
from tests.cluster.simulation.membership_defects import MEMBERSHIP_DEFECTS
from tests.support.manual import text_of

SEEDS = range(100)
"""Some defects need a race, which only about one seed in twenty produces."""
RECOVERY = "Recovery only"
UNKNOWN_IDS = "A repeated id is recorded again"
SIMULATED = {
    "A follower keeps conflicting blocks": "a save does not truncate",
    "A vote ignores the candidate's log": "a candidate's log is not compared",
    "A vote deposes a live leader": "a living leader does not keep elections off",
    "A lagging node serves reads": "a read is answered before it is applied",
    "A block's time goes backwards": "a block is older than its parent",
    "A save on a full disk counts as durable": "a full disk is acknowledged",
    "A wiped node keeps its key": "a wiped disk comes back under its old key",
    "Commits ignore a new voter": "a change counts for commits once it is committed",
    UNKNOWN_IDS: "a restart forgets which ids are known",
}
REAL = {
    "A node never syncs": "sync-off",
    "A node neither syncs nor recovers LMDB's meta page": "meta-sync-off",
    "A node ignores a failed sync": "failed-sync-ignored",
    "A restored node votes at once": "copy-trusted",
    "A cut-off leader serves unconfirmed balances": "stale-leader",
}
PLANTED = {defect.name: defect for defect in (*DEFECTS, *MEMBERSHIP_DEFECTS)}
_LIST = text_of("reference/spec/scenarios.md").split("## Scenario list")[1]
ROWS = re.findall(r"(?m)^\| `([a-z0-9-]+)` \| (\d) \| ([^|]+) \| ([^|]+) \|", _LIST)
CLAIMS = [(name, claim) for name, *_, claims in ROWS for claim in claims.split(". ")]


def test_list_matches_the_scenario_files():
    files = [(one.name, one.nodes, {fault.kind for fault in one.fault}) for one in library()]

    assert files == [(row[0], int(row[1]), set(re.findall("`(.+?)`", row[2]))) for row in ROWS]
    assert {RECOVERY, *SIMULATED, *REAL} == {claim for _, claim in CLAIMS}


@pytest.mark.parametrize(
    ("name", "claim"),
    [
        pytest.param(name, claim, marks=[pytest.mark.thorough] * (name != "ganesan-2017"))
        for name, claim in CLAIMS
        if claim in SIMULATED
    ],
)
def test_simulated_scenario_detects_its_defect(name, claim):
    """The same seed passes without the defect. It also passes without the scenario's faults."""
    file = find_scenario(name)
    runs = (replace(from_file(file, seed=seed, source=""), workload="records") for seed in SEEDS)
    with PLANTED[SIMULATED[claim]].planted():
        found = (run for run in runs if simulate(run).violation)
        if claim != UNKNOWN_IDS:  # the clients repeat ids without any fault
            found = (run for run in found if not simulate(replace(run, plan=())).violation)
        failing = next(found, None)
    assert failing is not None
    assert simulate(failing).violation is None


def run_with_defect(out, name, defect, seed):
    """Returns whether a run on real processes detects the defect, and prints its duration."""
    scenario = msgspec.structs.replace(find_scenario(name), seed=seed)
    if defect == "stale-leader":
        scenario = msgspec.structs.replace(scenario, workload=[Workload(kind="payments")])
    options = RunOptions(scenario=scenario, out=out, command=partial(defective_command, defect))
    began_s = time.monotonic()
    asyncio.run(Run(options).execute())
    broken = {one.rule for one in judge(HistoryReader(out / "history.jsonl")).broken}
    print(f"{defect}, seed {seed}: {time.monotonic() - began_s:.0f} s, {sorted(broken)}")  # noqa: T201 - shown with -s
    return BankRule.BALANCE in broken if defect == "stale-leader" else bool(broken)


@pytest.mark.thorough
@pytest.mark.postgres
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    ("name", "defect"), [(name, REAL[claim]) for name, claim in CLAIMS if claim in REAL]
)
def test_real_scenario_detects_its_defect_in_four_of_five_runs(tmp_path, name, defect):
    assert sum(run_with_defect(tmp_path / str(seed), name, defect, seed) for seed in range(5)) >= 4
