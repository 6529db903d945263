"""The account workloads in virtual time: they reach the hard states, and violate no rule."""

import secrets

import pytest

from bitnexus.cluster.simulation.faults import Scenario
from bitnexus.cluster.simulation.world import simulate
from bitnexus.consensus.accounts.results import DeclineReason
from bitnexus.node.member.mempool import QueueLimits
from tests.cluster.simulation import account_defects
from tests.cluster.simulation.defects import planted
from tests.cluster.simulation.search import Narrowed, assert_reached, seeds_of

FRESH = secrets.randbits(32)
PROFILES = ("chaos", "disk", "network", "membership")
REASONS = list(DeclineReason)
FORMAT_2_REASONS = REASONS.index(DeclineReason.EXCEEDS_TRANSFER)


@pytest.mark.parametrize(
    "turn", [0, *(pytest.param(n, marks=pytest.mark.thorough) for n in (1, 2, 3))]
)
def test_a_fresh_seed_passes(turn):
    profile = PROFILES[(FRESH // 4 + turn) % len(PROFILES)]
    workload = ("payments", "mixed")[(FRESH // 2 + turn) % 2]
    scenario = Scenario(FRESH, (3, 5)[FRESH % 2], 8.0, profile, workload=workload)
    assert simulate(scenario).violation is None, f"{scenario}"


@pytest.mark.thorough
def test_the_workload_reaches_every_decision_and_damaged_results():
    actions = "open", "update", "transfer", "capture", "void", "expire", "reverse", "condition"
    wanted = {
        *(f"decided: {outcome}" for outcome in (*actions, *REASONS[:FORMAT_2_REASONS])),
        "account results damaged",
        "dropped: needs a damaged block",
        "balances read",
        "decided: record",
        "retries with other signatures",
        "operations hedged",
        "operations repeated later",
        "conflicts answered",
        "tails truncated",
    }
    # This takes many seeds under disk faults. The defect "a transfer is reversed twice" reaches it.
    wanted.remove("decided: already_reversed")
    scenario = Scenario(0, 3, 10.0, "disk", workload="accounts")
    assert_reached(wanted, seeds_of(scenario))


def test_the_default_workload_reaches_every_payment_rule():
    outcomes = "increase", "lock_period", *REASONS[FORMAT_2_REASONS:]
    wanted = {f"decided: {one}" for one in outcomes} | {"group members refused as conflicts"}
    wanted.add("decisions with an author")
    wanted.remove("decided: too_large")  # the workload rarely draws such an expensive group
    fixed = {"queue": QueueLimits(), "limits": {}}
    scenario = Narrowed(0, 3, 8.0, "calm", clients=0, workload="mixed", fixed=fixed)
    assert_reached(wanted, seeds_of(scenario))


@pytest.mark.parametrize(
    "forge", [account_defects.recorded_again, account_defects.accepted_without_results]
)
@pytest.mark.parametrize(
    ("profile", "seeds"), [("calm", 1), pytest.param("network", 20, marks=pytest.mark.thorough)]
)
def test_the_cluster_survives_leaders_that_seal_invalid_blocks(forge, profile, seeds):
    """Followers reject the blocks, elect another leader, and every request has one outcome."""
    rejections = elections = 0
    with planted(*account_defects.faulty_leader(forge)):
        for seed in range(seeds):
            result = simulate(Scenario(seed, (3, 5)[seed % 2], 6.0, profile, workload="accounts"))
            assert result.violation is None, f"seed {seed}"
            rejections += result.coverage.get("blocks rejected", 0)
            elections += result.coverage["leaders elected"] - 1
    assert rejections > 0
    assert elections > 0
