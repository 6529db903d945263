"""The benchmark of slow members judges its cells, and runs a comparison with real processes."""

import sys

import pytest

from tools.bench.sick import COMPARISONS, Cell, measure_release
from tools.bench.sick_stage import Calls


@pytest.mark.parametrize(
    ("rate", "failed", "stopped_rate", "text", "is_met"),
    [
        (70, 0, 100, "0.70", True),
        (69, 0, 100, "0.69", False),
        (99, 1, 100, "0.99 (1 failed)", False),
        (99, 0, 0, "nan", False),
    ],
)
def test_cell_needs_the_rate_and_no_failed_call(rate, failed, stopped_rate, text, is_met):
    cell = Cell(Calls(rate, failed, 0), Calls(stopped_rate, 0, 0))
    assert (text, is_met) == (str(cell), cell.is_met)


@pytest.mark.thorough
@pytest.mark.asyncio
async def test_comparison_counts_the_election_after_a_crash():
    case = COMPARISONS["same/crash"]._replace(seconds=10)
    calls, elections = await measure_release(case, sys.executable, sys.executable)
    assert elections >= 1
    assert all(one.per_s for one in calls)
