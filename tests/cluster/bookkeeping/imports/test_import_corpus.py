"""A generated import is right or it stops, and the advice for an ordinary file is right.

See docs/development/import-corpus.md.
"""

import re
import shlex

import pytest

from tests.cluster.bookkeeping.imports.corpus.cases import FAMILIES, SIZES, generate
from tests.cluster.bookkeeping.imports.corpus.exceptions import EXCEPTIONS, NEWLY_ASKED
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
    if seed in NEWLY_ASKED.get(family, ()):
        return {ASKED}
    if RIGHT in recorded_outcomes(family, seed).values():
        return {RIGHT}
    return {RIGHT, ASKED}


@pytest.mark.parametrize(("family", "seed"), CASES)
def test_import_is_right_or_stops(family, seed):
    case = generate(family, seed)
    outcome, output = run_case(*case)
    report = [
        *(f"import with {shlex.join(step.options)}:\n{step.text}" for step in case.steps),
        output,
        f"right totals: {case.totals}",
        f"releases: {recorded_outcomes(family, seed)}",
    ]
    assert outcome in allowed_outcomes(family, seed), "\n".join(report)
    assert "warning: " not in output


def answer_for_an_ordinary_file(output):
    """Return the options with which an error lets the user declare that the file is as it seems."""
    if rows := re.search(r"`--skip-rows ([\d,]+)`, or list the transactions", output):
        return ["--keep-rows", rows[1]]
    offers = re.findall(
        r"`(--(?:keep|new)-rows [\d,]+|--sign-column none|--ignore-columns [^`]+)`", output
    )
    return shlex.split(offers[-1]) if offers else ["--currency", "=EUR"]


@pytest.mark.parametrize(
    ("family", "seed"),
    [case for case in CASES if case.values[1] in NEWLY_ASKED.get(case.values[0], ())],
)
def test_ordinary_file_is_right_after_the_advice(family, seed):
    case = generate(family, seed)
    for _ in range(3):
        outcome, output = run_case(*case)
        if outcome != ASKED:
            break
        answer = answer_for_an_ordinary_file(output)
        if family == "own_accounts":  # The other account's statement has recorded these rows.
            answer[0] = "--skip-rows"
        for step in case.steps if family == "lists" else case.steps[-1:]:
            step.options.extend(answer)
    assert RIGHT == outcome, output


@pytest.mark.parametrize("family", FAMILIES)
def test_recorded_outcomes_belong_to_the_generated_cases(family):
    recorded = {version: one[family]["digest"] for version, one in RECORDED.items()}
    advice = f"the family {family} has changed, so record each release again"
    assert (
        dict.fromkeys({"0.9.0", "0.10.0", "0.11.0", "0.12.0", *RECORDED}, digest(family))
        == recorded
    ), advice


@pytest.mark.parametrize(
    ("version", "faults"),
    [
        ("0.10.0", {("marks", WRONG), ("sequels", WRONG)}),
        ("0.11.0", {("balance_rows", WRONG), ("currencies", WRONG)}),
        ("0.12.0", {("marks", WARNED), ("balance_rows", WARNED), ("unconverted", WARNED)}),
    ],
)
def test_sample_detects_the_faults_of_a_release(version, faults):
    outcomes = {case: recorded_outcomes(*case)[version] for case in SAMPLE}
    failures = {
        (case[0], one) for case, one in outcomes.items() if one not in allowed_outcomes(*case)
    }
    assert faults <= failures
