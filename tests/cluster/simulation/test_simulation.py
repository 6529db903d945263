"""Whole clusters in virtual time: runs are repeatable, reach hard states and violate no rule.

Some tests use random seeds. A failure shows the seed in the test's name, and `bitnexus simulate
--replay SEED` repeats the run.
"""

import os
import secrets
import sys
from dataclasses import replace

import pytest

from bitnexus.cluster.simulation.campaign import run_campaign, shrink
from bitnexus.cluster.simulation.faults import KIND_OF, PROFILES, Scenario, SimulatedFault
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.world import simulate
from tests.cluster.simulation.defects import DEFECTS
from tests.cluster.simulation.search import assert_reached, search, seeds_of
from tests.house_rules import ROOT
from tests.support.subprocesses import run_captured

THOROUGH = pytest.mark.thorough
LONG_NODE_S = 100.0
"""Scenarios with more virtual seconds, summed over all nodes, run only with --thorough."""

PAUSED_LEADER = Scenario(seed=46854655, nodes=3, seconds=9.0, workload="mixed")
UNNEEDED = (
    "crash at a commit,crash in recovery,crash of a fresh leader,delay,partition,one-way partition,"
    "cut link,swizzle,crash of one,crash of all,disk stall,membership change,wiped disk"
)

KEPT = [
    ("a former leader with six times its queue's limit", PAUSED_LEADER),
    (
        "a postponed append from a leader that has disconnected",
        replace(PAUSED_LEADER, without=tuple(map(SimulatedFault, UNNEEDED.split(",")))),
    ),
    ("a longer log of an older term", Scenario(seed=9, nodes=3, seconds=30.0)),
    ("one member's vote, twice", Scenario(seed=45, nodes=5, seconds=30.0)),
    ("a read at a cut-off leader", Scenario(seed=3, nodes=3, seconds=30.0, profile="network")),
    ("the last member, with blocks that read badly for a while", Scenario(42, 3, 30.0)),
    ("a block that reads badly for a while, and nobody to ask", Scenario(247, 3, 30.0)),
    # The reply waits for its term to be saved, and that save truncates the blocks that it reports.
    ("a heartbeat's reply that waits while its blocks go", Scenario(seed=301, seconds=60.0)),
    # The acknowledged block is still on disk, although the log has the next leader's block there.
    (
        "a reply to an old leader, let out before the next one's blocks",
        Scenario(seed=20111, nodes=3, seconds=180.0),
    ),
    # The learner had to refuse a vote that a voter needed, and did not campaign itself: a deadlock.
    ("a learner whose log is the longest", Scenario(seed=20147, nodes=3, seconds=180.0)),
    # The learner kept asking the unreachable leader, and never the other member.
    (
        "a learner that hears a leader which has moved, and asks it where it was",
        Scenario(seed=30102, nodes=3, seconds=180.0, profile="membership"),
    ),
    *(
        (story, Scenario(seed=seed, nodes=nodes, seconds=30.0, profile="membership"))
        for story, nodes, seed in (
            # An idle learner's round never ended. A node that could not campaign never forgot its
            # leader, or preferred the addresses in the genesis block to the newer invitation.
            ("an idle learner, a lost leader, first members that moved", 3, 1),
            # The node kept asking unreachable peers, for 2 s each, and never the leader.
            ("blocks to fetch, and most of those to ask are gone", 3, 27),
            # The learner missed the block with the new address, so its replies never arrived.
            ("a leader that has moved, and a learner that does not know", 3, 16),
            # The voter accepts none of the current members, so it needs a new invitation.
            ("a voter that missed so much that all it knew are gone", 5, 0),
        )
    ),
]
"""Regression seeds and the situations that they reach, some only with a planted defect."""

MEMBERSHIP_FAULTS = (
    SimulatedFault.MEMBER_CHANGE,
    SimulatedFault.TRANSFER,
    SimulatedFault.WIPED_DISK,
    SimulatedFault.CRASH_AMID,
)

SAME_EVERYWHERE = (
    from_seed(13),
    Scenario(seed=5, nodes=5, seconds=20.0),
    Scenario(seed=0, nodes=3, seconds=5.0, profile="disk", workload="mixed"),
    # These two diverge between hash seeds if calls expire in hash order.
    Scenario(seed=41, nodes=3, seconds=20.0),
    Scenario(seed=31, nodes=5, seconds=20.0, profile="network"),
    Scenario(seed=3, nodes=3, seconds=20.0, profile="disk"),
    Scenario(seed=3, nodes=3, seconds=20.0, profile="membership"),
    Scenario(seed=0, nodes=5, seconds=20.0, profile="membership"),
    Scenario(seed=0, nodes=3, seconds=5.0, profile="disk", workload="accounts"),
)

PRINT_HASHES = (
    "import sys\n"
    "from bitnexus.cluster.simulation.world import simulate\n"
    "from tests.cluster.simulation.test_simulation import SAME_EVERYWHERE\n"
    "for scenario in SAME_EVERYWHERE[: int(sys.argv[1])]:\n"
    "    print(simulate(scenario).trace_hash)\n"
)


def hashes_in_order(count):
    """Returns the first trace hashes from a new interpreter with a fixed PYTHONHASHSEED."""
    done = run_captured(
        [sys.executable, "-c", PRINT_HASHES, str(count)],
        env={**os.environ, "PYTHONHASHSEED": "0"},
        cwd=ROOT,
        check=True,
    )
    return done.stdout.split()


@pytest.mark.parametrize("count", [5, pytest.param(len(SAME_EVERYWHERE), marks=THOROUGH)])
def test_a_seed_gives_the_same_trace_in_every_process(count):
    """The trace does not depend on the process or on its hash randomization."""
    here = [simulate(scenario).trace_hash for scenario in SAME_EVERYWHERE[:count]]
    assert here == hashes_in_order(count)


def test_another_seed_gives_another_trace():
    hashes = {simulate(Scenario(seed=seed, seconds=3.0)).trace_hash for seed in range(5)}
    assert 5 == len(hashes)


def test_keeping_a_readable_trace_changes_nothing():
    scenario = Scenario(seed=2, nodes=3, seconds=5.0)
    silent, told = simulate(scenario), simulate(scenario, readable=True)
    assert silent.trace_hash == told.trace_hash
    assert () == silent.trace
    assert any("lead t1" in line for line in told.trace)


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(each, id=story, marks=[THOROUGH] * (each.nodes * each.seconds > LONG_NODE_S))
        for story, each in KEPT
    ],
)
def test_regression_seed_passes(scenario):
    """Two reactive faults and the warm-up are omitted, because they shift the planned faults."""
    without = (*scenario.without, SimulatedFault.BARE_MAJORITY, SimulatedFault.FORMER_LEADER)
    assert simulate(replace(scenario, without=without, switches_first=False)).violation is None


@pytest.mark.parametrize("turn", [0, *(pytest.param(turn, marks=THOROUGH) for turn in range(1, 8))])
def test_a_fresh_seed_is_clean(turn):
    seed = secrets.randbits(32)  # not a parameter, because all workers must collect the same ids
    sys.stdout.write(f"seed {seed}\n")
    for profile in ("chaos", "disk", "network", "membership", "stalls"):
        scenario = Scenario(seed=seed, nodes=(3, 5, 7)[seed % 3], seconds=20.0, profile=profile)
        assert simulate(scenario).violation is None, f"{scenario}"


def test_calm_commits_without_faults():
    result = simulate(Scenario(seed=1, seconds=20.0, profile="calm"))
    assert result.violation is None
    assert {} == result.faults
    assert 1 == result.coverage["leaders elected"]
    assert result.blocks > 20


def test_chaos_profile_covers_every_fault_and_hard_state():
    wanted = {
        *(kind for kind in PROFILES["chaos"] if kind != SimulatedFault.CLOCK_DRIFT),
        "contested elections",
        "tails truncated",
        "leaders deposed with uncommitted blocks",
        "term changes with unsaved blocks",
        "unsaved blocks lost",
        "queue full",
        "conflicts answered",
        "retries elsewhere",
        "further pages and ids looked up",
        "saves refused: NoSpaceError",
        "no space",
        "index batches refused: disk full",
    }
    assert_reached(wanted, seeds_of(Scenario(seed=0, nodes=3, seconds=15.0)))


@pytest.mark.thorough
def test_disk_profile_covers_its_faults_and_states():
    """Crashes hit every save boundary, and damaged blocks reach readers, retries and the core."""
    wanted = {
        *PROFILES["disk"],
        *(f"{kind}, {boundary}" for boundary, kind in KIND_OF.items()),
        "reads refused: DamagedBlockError",
        "retries refused: DamagedBlockError",
        "index batches that met a damaged block",
        "blocks repaired",
        "boots failed: DamagedBlockError",
        "boots with an index that is behind",
        "TimeoutNow sent: disk full",
    }
    scenario = Scenario(seed=0, nodes=3, seconds=60.0, profile="disk")
    assert_reached(wanted, seeds_of(scenario))


@pytest.mark.thorough
def test_membership_profile_covers_its_faults_and_states():
    """Members are added, promoted, moved and removed, and some changes are refused or reverted."""
    wanted = {
        *MEMBERSHIP_FAULTS,
        "members added",
        "members promoted",
        "members removed",
        "members moved",
        "membership changes reverted",
        "leaders that removed themselves",
        "TimeoutNow sent",
        "changes reported as committed",
        "changes refused: no-commit-in-term",
        "changes refused: not-leader",
        "fetches served by followers",
        "messages from unknown peers",
        "removed members turned away",
        "messages to an address without a listener",
        "elections prevented by a live leader",
    }
    scenario = Scenario(seed=0, nodes=5, seconds=30.0, profile="membership")
    assert_reached(wanted, seeds_of(scenario))


def test_a_failure_is_shrunk():
    """A failure that depends on exact timing keeps many kinds of fault, so several are tried."""

    def shrinks_to_few_faults(failed):
        smallest = shrink(failed).scenario
        assert smallest.clients <= failed.scenario.clients
        return len(smallest.fault_kinds()) <= 3 < len(failed.scenario.fault_kinds())

    defect = next(each for each in DEFECTS if each.name == "a save does not truncate")
    with defect.planted():
        results = map(simulate, seeds_of(Scenario(seed=0, nodes=3, seconds=3.0, clients=2)))
        search(results, lambda result: result.violation and shrinks_to_few_faults(result))


def test_parallel_campaign_equals_a_sequential_campaign():
    scenarios = [Scenario(seed=seed, nodes=3, seconds=2.0) for seed in range(4)]
    done = []
    alone = run_campaign(scenarios, workers=1, on_run=lambda count, _: done.append(count))
    together = run_campaign(scenarios, workers=2, on_run=lambda *_: None)
    assert [1, 2, 3, 4] == done
    assert (alone.events, alone.blocks, alone.faults, alone.coverage) == (
        together.events,
        together.blocks,
        together.faults,
        together.coverage,
    )
    assert alone.speed > 0
