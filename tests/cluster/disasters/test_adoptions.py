"""The manual's procedures with `node adopt`, on real nodes."""

import pytest

from tests.cluster.disasters.adoptions import TWISTS
from tests.cluster.disasters.generator import Scenario, run
from tests.programs import require_program

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize(
    "twist", [TWISTS[0], *(pytest.param(one, marks=pytest.mark.thorough) for one in TWISTS[1:])]
)
def test_the_cluster_regains_three_voters(tmp_path, twist):
    require_program("jq")
    run(Scenario("adoption", twist, voters=1 if "standby" in twist else 3), tmp_path)
