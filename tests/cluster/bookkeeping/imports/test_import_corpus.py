"""A generated import is right or it stops, and no offered option leads to wrong books.

See docs/development/import-corpus.md.
"""

import pytest

from tests.cluster.bookkeeping.imports.corpus.advice import follow_advice
from tests.cluster.bookkeeping.imports.corpus.cases import FAMILIES, SIZES, generate
from tests.cluster.bookkeeping.imports.corpus.exceptions import NO_WAY_FORWARD
from tests.cluster.bookkeeping.imports.corpus.outcomes import RECORDED, digest, recorded_outcomes
from tests.cluster.bookkeeping.imports.corpus.runner import RIGHT

SAMPLE = [(family, seed) for family, size in SIZES.items() for seed in range(size // 20)]
SAMPLE += [("notes", 129)]  # omitting its first rows would leave a single row
CASES = [
    pytest.param(family, seed, marks=[] if (family, seed) in SAMPLE else [pytest.mark.thorough])
    for family, size in SIZES.items()
    for seed in range(size)
]


@pytest.mark.parametrize(("family", "seed"), CASES)
def test_every_offered_option_is_right_or_stops(family, seed):
    case = generate(family, seed)
    result = follow_advice(case)
    report = f"{case.steps[-1]}\n{result.output}\nright totals: {case.totals}"
    assert [] == result.wrong, report
    assert "warning: " not in result.output, report
    assert (seed in NO_WAY_FORWARD.get(family, ())) == (result.errors is None), report
    if RIGHT in recorded_outcomes(family, seed).values() and result.errors not in {0, 1}:
        assert follow_advice(case, gives_balance=True).errors in {0, 1}, report


@pytest.mark.parametrize("family", FAMILIES)
def test_recorded_outcomes_belong_to_the_generated_cases(family):
    recorded = {version: one[family]["digest"] for version, one in RECORDED.items()}
    advice = f"the family {family} has changed, so record each release again"
    assert (
        dict.fromkeys({"0.9.0", "0.10.0", "0.11.0", "0.12.0", *RECORDED}, digest(family))
        == recorded
    ), advice
