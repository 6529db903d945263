"""The rule between two sites holds in every interleaving, and the model detects planted faults."""

import inspect

import pytest

from bitnexus.node.recovery import takeover
from bitnexus.node.recovery.takeover import OLD_MEMBERS, Finding, decide
from tests.node.recovery.two_sites import PAYMENT, POSTGRES, REPOSITORY, Model, World, link_sets

pytestmark = pytest.mark.timeout(900)
THOROUGH = pytest.mark.thorough


def unsafe_states(model):
    """Return the states that must never occur, as predicates by name."""

    def has_reason_to_halt(state):
        required = model.required_findings(state).values()
        return Finding.READY in required or Finding.TRANSACTIONS in required

    def has_taken_over(state):
        return state.has_paid or state.is_active or state.is_marker_unsynced

    def may_pay_first(state):
        return model.new_pays(state) and not has_taken_over(state)

    def activates_blindly(state):
        required = model.required_findings(state)
        unread = {Finding.AWAITED, Finding.UNKNOWN} & set(map(required.get, model.world.copies))
        return unread and not has_taken_over(state) and model.decision(state).must_activate

    def halts_needlessly(state):
        is_halting = state.is_halted and set(state.findings) - {Finding.AWAITED}
        return is_halting and not has_reason_to_halt(state)

    return {
        "both sites halt": lambda s: s.old == "halted" and s.is_halted,
        "it pays despite the old site": lambda s: may_pay_first(s) and has_reason_to_halt(s),
        "it pays before its checks": lambda s: (
            may_pay_first(s)
            and not s.has_timed_out
            and Finding.AWAITED in model.required_findings(s).values()
        ),
        "it halts without a loss": halts_needlessly,
        "it activates without a comparison": activates_blindly,
        "an expiry ends its checks": lambda s: s.has_expired and activates_blindly(s),
        "it never expires a hold": lambda s: (
            s.is_active and s.findings and not model.decision(s).may_expire
        ),
        "it stops after it has taken over": lambda s: (
            has_taken_over(s) and s.findings and not model.new_pays(s)
        ),
    }


def violations(model):
    """Yield the name of each property, and a trace that violates it or None."""
    for name, is_bad in unsafe_states(model).items():
        yield name, model.find(is_bad)
    for up in link_sets():
        stuck = model.find_stuck({"time", *up}, lambda s: model.new_pays(s) or s.is_halted)
        yield "it waits for ever", stuck
    idle = {"time", "new>copy"}
    yield "it stays pending", model.find_stuck(idle, lambda s: s.is_active or s.is_halted)
    silent = model.find_stuck(
        idle,
        lambda s: s.is_halted or (s.findings and model.decision(s).warns_of),
        among=lambda s: PAYMENT in s.copies,
    )
    yield "it drops payments silently", silent


@pytest.mark.parametrize(
    "world",
    [
        World(()),
        World((REPOSITORY,)),
        World((POSTGRES,), accepted=(OLD_MEMBERS,), sync_can_fail=True),
        World((POSTGRES,), accepted=(POSTGRES,)),
        World((REPOSITORY, POSTGRES), has_quorum=False),
        *(
            pytest.param(World((REPOSITORY, POSTGRES), accepted), marks=THOROUGH)
            for accepted in [(), (OLD_MEMBERS,), (REPOSITORY,), (POSTGRES,)]
        ),
    ],
    ids=str,
)
def test_both_sites_never_halt_and_none_waits_for_ever(world):
    assert {} == {name: trace for name, trace in violations(Model(decide, world)) if trace}


@pytest.mark.parametrize("copy", [REPOSITORY, pytest.param(POSTGRES, marks=THOROUGH)])
def test_both_sites_keep_paying_only_in_the_cases_that_the_guarantees_list(copy):
    model = Model(decide, World((copy,)))

    def one_pays(state):
        return not (model.old_pays(state) and model.new_pays(state))

    for up in link_sets():
        needs, polls = {"time", "client", *up}, "old>new" in up
        shares_repository = copy == REPOSITORY and {"old>copy", "new>copy"} <= up
        assert polls == (model.find_stuck(needs, one_pays) is None), up
        stuck = model.find_stuck(needs, one_pays, among=lambda s: PAYMENT not in s.copies)
        assert (polls or shares_repository) == (stuck is None), up


FAULTS = {
    "it pays despite the old site": ("TRANSACTIONS, Finding.READY}", "TRANSACTIONS}"),
    "both sites halt": ("(must_activate=is_c", "(may_publish=True, must_activate=is_c"),
    "it halts without a loss": ("Finding.READY}", "Finding.READY, Finding.EXPIRIES}"),
    "an expiry ends its checks": ("(must_activate=is_c", "(may_expire=True, must_activate=is_c"),
    "it never expires a hold": ("may_expire=True, ", ""),
    "it waits for ever": (" and not facts.has_timed_out", ""),
    "it pays before its checks": ("must_wait=True", "must_wait=False"),
    "it activates without a comparison": (
        "{Finding.NOTHING,",
        "{Finding.UNKNOWN, Finding.NOTHING,",
    ),
    "it stops after it has taken over": ("if facts.has_transaction", "if False"),
    "it stays pending": ("required.pop(", "required.get("),
    "it drops payments silently": ("may_publish=True, warns_of=forked", "may_publish=True"),
}
"""The replacement in `decide` that causes each violation. Earlier releases had the first four."""


@pytest.mark.parametrize(
    "violation",
    [pytest.param(name, marks=THOROUGH if at > 3 else ()) for at, name in enumerate(FAULTS)],
)
def test_the_model_finds_a_planted_fault(violation):
    source, names = inspect.getsource(decide), dict(vars(takeover))
    assert 1 == source.count(FAULTS[violation][0])
    exec(source.replace(*FAULTS[violation]), names)  # noqa: S102 - the project's own source
    found = violations(Model(names["decide"], World((POSTGRES,))))
    assert violation in (name for name, trace in found if trace)
