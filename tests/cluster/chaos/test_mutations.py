"""Property tests of the verdict: what can be true is never accused, and a single lie always is."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.cluster.chaos.history import ChainBlock, Header
from bitnexus.cluster.chaos.judge import judge
from bitnexus.cluster.checker.bank import BankRule
from tests.cluster.chaos.ledger_model import Model
from tests.cluster.chaos.mutations import MUTATIONS, check_excerpts, lied

SEEDS = st.integers(0, 1 << 32)


def broken(verdict):
    """The rules that were broken, and how."""
    return {rule.rule: rule.excerpt.detail for rule in verdict.broken if rule.excerpt is not None}


@settings(max_examples=40, deadline=None)
@given(seed=SEEDS, clients=st.integers(1, 9), operations=st.integers(1, 150))
def test_a_true_history_is_never_accused(seed, clients, operations):
    """Whatever a sequential ledger answers to clients that overlap is found true."""
    verdict = judge(Model(Random(seed), clients=clients).run(operations))

    assert {} == broken(verdict)
    assert verdict.is_sound
    assert verdict.is_complete


@pytest.mark.parametrize("name", MUTATIONS)
@settings(max_examples=8, deadline=None)
@given(seed=SEEDS)
def test_a_single_lie_is_always_caught(name, seed):
    """One fact of a true history is made wrong: a rule that is about it says so."""
    found = broken(judge(lied(name, Random(seed))))

    assert MUTATIONS[name][1] & found.keys(), found


@settings(max_examples=12, deadline=None)
@given(seed=SEEDS, name=st.sampled_from(sorted(MUTATIONS)))
def test_an_excerpt_alone_breaks_its_rule(seed, name):
    """It shows all that its rule needs."""
    check_excerpts(lied(name, Random(seed)))


def test_the_model_makes_what_the_rules_are_about():
    """A history of the model exercises nearly every rule, or the tests above prove little."""
    verdict = judge(Model(Random(7)).run(400))

    idle = {rule.rule for rule in verdict.rules if not rule.looked_at}
    # The times of the one would be those of a longer run, and the other has breaches alone.
    assert idle <= {
        *BankRule,  # the model of this test has no accounts
        "a leader's end is overcome in time",
        "the harness sees nothing that must not be",
    }
    assert any(isinstance(line, Header | ChainBlock) for line in Model(Random(7)).run(1))
