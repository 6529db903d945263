"""The rule between two sites holds in every interleaving, and the model detects planted faults."""

import pytest

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.node.recovery.copies import guard
from bitnexus.node.recovery.copies.guard import OLD_MEMBERS
from tests.node.recovery.copies.planted import with_fault
from tests.node.recovery.copies.two_sites import (
    FAILED,
    NEWER,
    PAYMENT,
    POSTGRES,
    REPOSITORY,
    Model,
    World,
    link_sets,
)

pytestmark = pytest.mark.timeout(900)
THOROUGH = pytest.mark.thorough


def unsafe_states(model):
    """Return the states that must never occur, as predicates by name."""

    def joined_on(state):
        return model.required(state.joined_on)

    def halts_needlessly(state):
        is_halting = state.is_halted and any(state.results)
        return is_halting and NEWER not in model.required(state.results).values()

    return {
        "both sites halt": lambda s: s.old == "halted" and s.is_halted,
        "it joins despite the old site": lambda s: NEWER in joined_on(s).values(),
        "it joins before its checks": lambda s: None in joined_on(s).values(),
        "it joins without a comparison": lambda s: (
            FAILED in map(joined_on(s).get, model.world.copies)
        ),
        "it halts without a loss": halts_needlessly,
        "it publishes before its marker is saved": lambda s: model.publishes(s) and not s.is_active,
        "it halts after it has paid": lambda s: s.has_paid and s.is_halted,
    }


def violations(model):
    """Yield the name of each property, and a trace that violates it or None."""

    def has_decided(state):
        return state.is_halted or (model.new_pays(state) and model.publishes(state))

    for name, is_bad in unsafe_states(model).items():
        yield name, model.find(is_bad)
    silent = model.find_stuck(
        {"time"}, lambda s: has_decided(s) or model.raises(s, AlarmCode.PENDING)
    )
    yield "it waits without an alarm", silent
    idle = {"time", "new>copy"}
    yield "it waits for readable copies", model.find_stuck(idle, has_decided)
    active = model.find_stuck({"time"}, has_decided, among=lambda s: s.is_active or s.has_paid)
    yield "it waits after it has taken over", active
    dropped = model.find_stuck(
        idle,
        lambda s: s.is_halted or model.raises(s, AlarmCode.SPLITBRAIN),
        among=lambda s: PAYMENT in s.copies,
    )
    yield "it drops payments silently", dropped


@pytest.mark.parametrize(
    "world",
    [
        World(()),
        World((REPOSITORY,), has_operator=True),
        pytest.param(World((POSTGRES,), accepted=(OLD_MEMBERS,)), marks=THOROUGH),
        World((POSTGRES,), accepted=(POSTGRES,)),
        World((REPOSITORY, POSTGRES), has_quorum=False),
        *(
            pytest.param(World((REPOSITORY, POSTGRES), accepted), marks=THOROUGH)
            for accepted in [(), (OLD_MEMBERS,), (REPOSITORY,), (POSTGRES,)]
        ),
    ],
    ids=str,
)
def test_both_sites_never_halt_and_every_wait_has_an_alarm(world):
    assert {} == {name: trace for name, trace in violations(Model(guard, world)) if trace}


@pytest.mark.parametrize("copy", [REPOSITORY, pytest.param(POSTGRES, marks=THOROUGH)])
def test_both_sites_keep_paying_only_in_the_cases_that_the_guarantees_list(copy):
    model = Model(guard, World((copy,)))

    def one_pays(state):
        return not (model.old_pays(state) and model.new_pays(state))

    for up in link_sets():
        needs, polls = {"time", "client", *up}, "old>new" in up
        shares_repository = copy == REPOSITORY and {"old>copy", "new>copy"} <= up
        assert polls == (model.find_stuck(needs, one_pays) is None), up
        stuck = model.find_stuck(needs, one_pays, among=lambda s: PAYMENT not in s.copies)
        assert (polls or shares_repository) == (stuck is None), up


FAULTS = {
    "it joins despite the old site": ("facts.is_recovered and source.is_required", "False"),
    "both sites halt": ("Decision(may_join=", "Decision(may_publish=True, may_join="),
    "it halts without a loss": ("Branch(is_harmless=False)", "Branch()"),
    "it joins without a comparison": ("is not Finding.NOTHING", "is Finding.AWAITED"),
    "it joins before its checks": (
        "source.is_required and source.finding is Finding.AWAITED",
        "False",
    ),
    "it publishes before its marker is saved": ("facts.standing is Standing.CONFIRMED", "True"),
    "it waits without an alarm": ("return guard_alarms.pending_recovery(copies)", "return None"),
    "it waits for readable copies": ("if source.name == OLD_MEMBERS:", "if False:"),
    "it waits after it has taken over": ("{Finding.AWAITED, Finding.AHEAD})", "{Finding.UNKNOWN})"),
    "it drops payments silently": ("may_publish, warns_of=warns_of", "may_publish"),
}
"""The replacement in the guard that causes each violation. Earlier releases had the first four."""


@pytest.mark.parametrize(
    "violation",
    [pytest.param(name, marks=THOROUGH if at > 1 else ()) for at, name in enumerate(FAULTS)],
)
def test_the_model_finds_a_planted_fault(violation):
    found = violations(Model(with_fault(guard, *FAULTS[violation]), World((POSTGRES,))))
    assert violation in (name for name, trace in found if trace)
