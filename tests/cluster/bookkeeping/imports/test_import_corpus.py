"""No generated import is silently wrong, and each import that a release got right stays right.

See docs/development/import-corpus.md.
"""

import shlex

import pytest

from tests.cluster.bookkeeping.imports.corpus.cases import FAMILIES, SIZES, generate
from tests.cluster.bookkeeping.imports.corpus.exceptions import EXCEPTIONS
from tests.cluster.bookkeeping.imports.corpus.outcomes import RECORDED, digest, recorded_outcomes
from tests.cluster.bookkeeping.imports.corpus.runner import ASKED, RIGHT, WARNED, WRONG, run_case

SAMPLE = [(family, seed) for family, size in SIZES.items() for seed in range(size // 20)]
CASES = [
    pytest.param(family, seed, marks=[] if (family, seed) in SAMPLE else [pytest.mark.thorough])
    for family, size in SIZES.items()
    for seed in range(size)
]


def allowed_outcomes(family, seed):
    for one in EXCEPTIONS:
        if one.family == family and seed in one.seeds:
            return {one.outcome}  # If the outcome improves, the exception must be removed.
    if RIGHT in recorded_outcomes(family, seed).values():
        return {RIGHT}
    return {RIGHT, ASKED, WARNED}


@pytest.mark.parametrize(("family", "seed"), CASES)
def test_import_is_no_worse_than_in_a_release(family, seed):
    case = generate(family, seed)
    outcome, output = run_case(*case)
    report = [
        *(f"import with {shlex.join(step.options)}:\n{step.text}" for step in case.steps),
        output,
        f"right totals: {case.totals}",
        f"releases: {recorded_outcomes(family, seed)}",
    ]
    assert outcome in allowed_outcomes(family, seed), "\n".join(report)


@pytest.mark.parametrize("family", FAMILIES)
def test_recorded_outcomes_belong_to_the_generated_cases(family):
    recorded = {version: one[family]["digest"] for version, one in RECORDED.items()}
    advice = f"the family {family} has changed, so record each release again"
    assert dict.fromkeys({"0.9.0", "0.10.0", "0.11.0", *RECORDED}, digest(family)) == recorded, (
        advice
    )


@pytest.mark.parametrize(
    ("version", "faults"),
    [
        ("0.10.0", {("marks", WRONG), ("sequels", ASKED), ("sequels", WRONG)}),
        ("0.11.0", {("balance_rows", WRONG), ("currencies", WRONG)}),
    ],
)
def test_sample_detects_the_faults_of_a_release(version, faults):
    outcomes = {case: recorded_outcomes(*case)[version] for case in SAMPLE}
    failures = {
        (case[0], one) for case, one in outcomes.items() if one not in allowed_outcomes(*case)
    }
    assert faults <= failures
