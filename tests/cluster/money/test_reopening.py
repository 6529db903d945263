"""The period lock moves back only with `reopen`, or with "none"."""

import pytest

from bitnexus import Prepared, RejectedError
from tests.cluster.money.interfaces import RefusedError, fresh

LOCKING = ["http", "batch", "group", "groups", "command", "python", "memory", "embedded", "elixir"]
JANUARY = "2001-01-31"
FEBRUARY = "2001-02-28"
MARCH = "2001-03-31"
CASES = [
    ({"through": JANUARY}, None),
    ({"through": JANUARY, "reopen": False}, None),
    ({"through": JANUARY, "reopen": True}, JANUARY),
    ({"through": FEBRUARY}, FEBRUARY),
    ({"through": MARCH}, MARCH),
    ({"through": "none"}, "none"),
]
"""A request while February is locked, and the resulting lock. None stands for a rejection."""


def in_force(ledger):
    return next(ledger.period_locks()).through or "none"


@pytest.mark.parametrize("via", LOCKING, indirect=True)
def test_only_reopen_or_none_moves_the_lock_back(via):
    for body, expected in CASES:
        via.ledger.lock_period(FEBRUARY, reopen=True)
        if expected is None:
            with pytest.raises(RefusedError, match=f"back from {FEBRUARY} to {JANUARY}.*`reopen`"):
                via.write("lock_period", body)
        else:
            via.write("lock_period", body)
        assert (expected or FEBRUARY) == in_force(via.ledger), body


@pytest.mark.parametrize("via", LOCKING, indirect=True)
def test_a_replay_returns_its_lock_and_changes_nothing(via):
    via.ledger.lock_period(None)
    body = {"through": JANUARY, "id": fresh("close")}
    first = via.write("lock_period", body)
    via.ledger.lock_period(FEBRUARY)
    assert first["id"] == via.write("lock_period", body)["id"]
    assert FEBRUARY == in_force(via.ledger)


def test_the_command_has_the_option(command):
    command.ledger.lock_period(FEBRUARY, reopen=True)
    with pytest.raises(RefusedError, match="--reopen"):
        command.run("lock-period", JANUARY)
    command.run("lock-period", JANUARY, "--reopen")
    assert JANUARY == in_force(command.ledger)


def test_each_lock_of_a_group_follows_the_previous_lock(site):
    site.ledger.lock_period(MARCH)
    with site.ledger.atomic() as group:
        group.lock_period(JANUARY, reopen=True)
        group.lock_period(FEBRUARY)
    group = site.ledger.atomic()
    group.lock_period(MARCH)
    group.lock_period(FEBRUARY)
    with pytest.raises(RejectedError, match="reopen"), group:
        pass
    assert FEBRUARY == in_force(site.ledger)


def test_a_prepared_lock_keeps_the_option(site):
    ledger = site.ledger
    ledger.lock_period(FEBRUARY, reopen=True)
    text = ledger.prepare(ledger.lock_period, JANUARY, reopen=True).to_json()
    assert JANUARY == ledger.submit_prepared(Prepared.from_json(text)).through
