"""In the ordinary life of a cluster, payments wait only if the rule requires it, with an alarm."""

import pytest

from bitnexus.node.recovery.copies import guard_alarms
from bitnexus.node.runtime import history_guard
from tests.node.recovery.copies.lives import live
from tests.node.recovery.copies.planted import with_fault


@pytest.mark.parametrize(
    "seeds",
    [
        range(8),
        pytest.param(range(8, 400), marks=[pytest.mark.thorough, pytest.mark.timeout(3_000)]),
    ],
    ids=str,
)
def test_payments_wait_only_if_the_rule_requires_it(tmp_path, seeds):
    for seed in seeds:
        live(tmp_path, seed)


def assert_finds(violation, directory, **options):
    with pytest.raises(AssertionError, match=violation):  # noqa: PT012 - any seed may find it
        for seed in range(200):
            live(directory, seed, **options)


FAULTS = {
    "a new location must have blocks": (
        "Source(name, name in used, may_be_empty=not used.get(name))",
        "Source(name, True)",
        "waits needlessly",
    ),
    "no copy is required": ("Source(name, name in used,", "Source(name, False,", "unconfirmed"),
    "a confirmation is not saved": (
        "save_origin(config.data_dir, config.chain_dir)",
        "pass",
        "unconfirmed",
    ),
    "the command has no effect": ("self._guard.accepted()", "pass", "waits needlessly"),
    "a hung copy has no time limit": ("self._guard.timed_out(name)", "pass", "needlessly|alarm"),
}


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(name, marks=pytest.mark.thorough if at else ())
        for at, name in enumerate(FAULTS)
    ],
)
def test_the_generator_finds_a_planted_fault(tmp_path, fault):
    right, wrong, violation = FAULTS[fault]
    assert_finds(violation, tmp_path, module=with_fault(history_guard, right, wrong))


@pytest.mark.thorough
def test_the_generator_finds_an_alarm_without_its_cause(tmp_path, monkeypatch):
    monkeypatch.setattr(guard_alarms, "_awaited", lambda _: [])
    assert_finds("the alarm names none of", tmp_path)
