"""Replication always ends, and costs no more time or bytes than in the better release.

See docs/development/replication-corpus.md.
"""

import pytest

from tests.node.member.corpus.cases import FAMILIES, SIZES, conditions_of, run_case
from tests.node.member.corpus.results import (
    GROUPS,
    compare,
    digest,
    in_group,
    load,
    recorded_versions,
)

TOLERANCE = 1.1
SAMPLE_TOLERANCE = 1.2
"""One unlucky loss has more weight in a sample."""
EXCEPTIONS = {}
"""Maps a (family, measure, version) to its own tolerance. A comment gives the reason for each."""


def sample_of(family):
    return range(SIZES[family] // 10)


def endless(family, results):
    """Describe the cases whose work never ended."""
    seeds = [seed for seed, result in results.items() if result.time_ms is None]
    return [f"seed {seed}: {conditions_of(family, seed)}" for seed in seeds]


def regressions(family, results, tolerance):
    """Return the comparisons that exceed the tolerance, or the limit of their exception."""
    return [
        comparison
        for comparison in compare(family, results)
        if comparison.ratio
        > EXCEPTIONS.get((family, comparison.measure, comparison.version), tolerance)
    ]


def regressions_by_group(family, results):
    found = {
        group: regressions(family, in_group(family, group, results), TOLERANCE) for group in GROUPS
    }
    return {group: comparisons for group, comparisons in found.items() if comparisons}


@pytest.mark.parametrize("family", FAMILIES)
def test_sample_is_no_worse_than_in_a_release(family):
    results = {seed: run_case(family, seed) for seed in sample_of(family)}
    assert [] == endless(family, results)
    assert [] == regressions(family, results, SAMPLE_TOLERANCE)


@pytest.mark.thorough
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("family", FAMILIES)
def test_no_group_of_conditions_is_worse_than_in_a_release(family):
    results = {seed: run_case(family, seed) for seed in range(SIZES[family])}
    assert [] == endless(family, results)
    assert {} == regressions_by_group(family, results)


@pytest.mark.parametrize("version", sorted({"0.10.0", "0.11.0", "0.12.0", *recorded_versions()}))
def test_recorded_results_belong_to_the_generated_cases(version):
    recorded_digest, _ = load(version)
    assert digest() == recorded_digest, "the generator has changed, so record each release again"


@pytest.mark.parametrize(
    ("version", "family"),
    [
        ("0.10.0", "overload"),
        ("0.10.0", "partition"),
        ("0.10.0", "repair_after_outage"),
        ("0.11.0", "bursts"),
        ("0.11.0", "catch_up"),
        ("0.11.0", "repair"),
    ],
)
def test_corpus_detects_the_slow_cases_of_a_release(version, family):
    _, results = load(version)
    assert regressions_by_group(family, results[family])


def test_corpus_detects_the_restart_that_never_resumes_in_0_11_0():
    _, results = load("0.11.0")
    assert endless("restart", results["restart"])
