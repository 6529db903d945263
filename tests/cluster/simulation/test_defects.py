"""The simulator is able to fail: it finds every planted defect, by the check that is meant for it.

The defects are listed in the `*defects.py` files. Without the defect, the same seed passes.
"""

import re
from dataclasses import replace

import pytest

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario
from bitnexus.cluster.simulation.world import simulate
from tests.cluster.simulation.account_defects import ACCOUNT_DEFECTS
from tests.cluster.simulation.defects import DEFECTS
from tests.cluster.simulation.membership_defects import MEMBERSHIP_DEFECTS


def find(defect):
    """The first run that breaks, over the seeds the defect has."""
    for seed in range(defect.first_seed, defect.first_seed + defect.seeds):
        scenario = Scenario(
            seed=seed,
            nodes=defect.nodes,
            seconds=defect.seconds,
            profile=defect.profile,
            workload=defect.workload,
        )
        result = simulate(scenario)
        if result.violation is not None:
            return result
    return None


@pytest.mark.parametrize(
    "defect", [*DEFECTS, *MEMBERSHIP_DEFECTS, *ACCOUNT_DEFECTS], ids=lambda defect: defect.name
)
def test_a_planted_defect_is_found(defect):
    """Within its seeds the defect breaks a rule, and the words say which."""
    with defect.planted():
        found = find(defect)
    assert found is not None, f"not found in {defect.seeds} seeds"
    assert re.search(defect.found_by, found.violation or "") is not None
    # Without it the same course is clean beyond the moment at which the defect showed.
    seconds = min(defect.seconds, found.violation_us / MICROS_PER_SECOND)
    assert simulate(replace(found.scenario, seconds=seconds)).violation is None
