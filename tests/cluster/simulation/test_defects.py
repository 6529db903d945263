"""The simulator detects every planted defect with the intended check.

The defects are listed in the `*defects.py` files. By default, one defect is planted for each kind
of violation, and `--thorough` plants them all.
"""

from dataclasses import replace

import pytest

from tests.cluster.simulation.account_defects import ACCOUNT_DEFECTS
from tests.cluster.simulation.author_defects import AUTHOR_DEFECTS
from tests.cluster.simulation.defects import DEFECTS, assert_detected
from tests.cluster.simulation.membership_defects import MEMBERSHIP_DEFECTS
from tests.cluster.simulation.payment_defects import PAYMENT_DEFECTS
from tests.cluster.simulation.read_defects import READ_DEFECTS
from tests.cluster.simulation.search import find_violation, run, seeds_of

ALL = [
    *DEFECTS,
    *MEMBERSHIP_DEFECTS,
    *ACCOUNT_DEFECTS,
    *PAYMENT_DEFECTS,
    *AUTHOR_DEFECTS,
    *READ_DEFECTS,
]
SAMPLE = {defect.found_by: defect for defect in ALL}.values()


@pytest.mark.parametrize(
    "defect",
    [pytest.param(one, marks=[pytest.mark.thorough] * (one not in SAMPLE)) for one in ALL],
    ids=lambda defect: defect.name,
)
def test_a_planted_defect_is_found(defect):
    assert_detected(defect.found_by, defect.scenario(), *defect.plants)


@pytest.mark.thorough
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "defect",
    [defect for defect in ALL if defect.script and defect.workload != "records"],
    ids=lambda defect: defect.name,
)
def test_random_requests_expose_a_scripted_defect(defect):
    scenario = replace(defect, fixed={}).random_scenario()
    with defect.planted():
        find_violation(defect.found_by, map(run, seeds_of(scenario)))
