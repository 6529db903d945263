"""The simulator detects every planted defect with the intended check.

The defects are listed in the `*defects.py` files. By default, one defect is planted for each kind
of violation. `--thorough` plants them all, and checks that each seed passes without its defect.
"""

import re
from dataclasses import replace

import pytest

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario
from bitnexus.cluster.simulation.world import simulate
from bitnexus.consensus.compiled import LIBRARY
from tests.cluster.simulation.account_defects import ACCOUNT_DEFECTS
from tests.cluster.simulation.author_defects import AUTHOR_DEFECTS
from tests.cluster.simulation.defects import DEFECTS, pinned
from tests.cluster.simulation.membership_defects import MEMBERSHIP_DEFECTS
from tests.cluster.simulation.payment_defects import PAYMENT_DEFECTS
from tests.cluster.simulation.read_defects import READ_DEFECTS

ALL = [
    *DEFECTS,
    *MEMBERSHIP_DEFECTS,
    *ACCOUNT_DEFECTS,
    *PAYMENT_DEFECTS,
    *AUTHOR_DEFECTS,
    *READ_DEFECTS,
]
SAMPLE = {defect.found_by: defect for defect in ALL}.values()


def find(defect):
    """Returns the first run with a violation among the defect's seeds."""
    for seed in range(defect.first_seed, defect.first_seed + defect.seeds):
        scenario = Scenario(
            seed=seed,
            nodes=defect.nodes,
            seconds=defect.seconds,
            profile=defect.profile,
            workload=defect.workload,
        )
        result = simulate(pinned(scenario))
        if result.violation is not None:
            return result
    return None


@pytest.mark.parametrize(
    "defect",
    [pytest.param(one, marks=[pytest.mark.thorough] * (one not in SAMPLE)) for one in ALL],
    ids=lambda defect: defect.name,
)
def test_a_planted_defect_is_found(defect):
    if LIBRARY is None and defect.name.startswith("the C fast path"):
        pytest.skip("needs the C library")
    with defect.planted():
        found = find(defect)
    assert found is not None, f"not found in {defect.seeds} seeds"
    assert re.search(defect.found_by, found.violation or "") is not None
    seconds = min(defect.seconds, found.violation_us / MICROS_PER_SECOND)
    assert simulate(replace(found.scenario, seconds=seconds)).violation is None
