"""Property tests of the checker: valid histories pass, and every single mutation is detected."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.cluster.chaos.checks.case import RunRule
from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.history import ChainBlock, Header
from bitnexus.cluster.checker.bank_invariants import BankRule
from tests.cluster.chaos.ledger_model import Model
from tests.cluster.chaos.mutations import MUTATIONS, check_excerpts, mutated_history

SEEDS = st.integers(0, 1 << 32)


def broken(verdict):
    """Maps each violated rule to the detail of its violation."""
    return {rule.rule: rule.excerpt.detail for rule in verdict.broken if rule.excerpt is not None}


@settings(max_examples=40, deadline=None)
@given(seed=SEEDS, clients=st.integers(1, 9), operations=st.integers(1, 150))
def test_valid_history_always_passes(seed, clients, operations):
    verdict = judge(Model(Random(seed), clients=clients).run(operations))

    assert {} == broken(verdict)
    assert verdict.is_sound
    assert verdict.is_complete


@pytest.mark.parametrize("name", MUTATIONS)
@settings(max_examples=8, deadline=None)
@given(seed=SEEDS)
def test_single_mutation_is_always_detected(name, seed):
    found = broken(judge(mutated_history(name, Random(seed))))

    assert MUTATIONS[name][1] & found.keys(), found


@settings(max_examples=12, deadline=None)
@given(seed=SEEDS, name=st.sampled_from(sorted(MUTATIONS)))
def test_an_excerpt_alone_breaks_its_rule(seed, name):
    check_excerpts(mutated_history(name, Random(seed)))


def test_model_exercises_nearly_every_rule():
    """The tests above prove little unless the model exercises nearly every rule."""
    verdict = judge(Model(Random(7)).run(400))

    idle = {rule.rule for rule in verdict.rules if not rule.looked_at}
    # The first rule needs a longer run, and the second counts only violations.
    assert idle <= {
        *BankRule,  # the model of this test has no accounts
        *(RunRule.EVENT_VIEWS, RunRule.REPORT_VIEWS, RunRule.POSTGRES_VIEWS),
        "a leader's end is overcome in time",
        "the harness sees nothing that must not be",
    }
    assert any(isinstance(line, Header | ChainBlock) for line in Model(Random(7)).run(1))
