"""A null removes no floor, ceiling, freeze or period lock. Only "none" does."""

import json
from contextlib import suppress

import pytest

from bitnexus import NotFoundError, Prepared
from bitnexus.node.protocol.input.account_requests import AccountChange, NewAccount
from tests.cluster.money.interfaces import RefusedError, fresh, open_accounts

LOCKING = ["http", "batch", "group", "groups", "command", "elixir"]
WITH_JSON = [*LOCKING, "typescript"]
WITH_NONE = ["python", "memory", "embedded"]
LIMITS = ("floor", "ceiling", "frozen")


def restricted(ledger):
    (name,) = open_accounts(ledger, "ada", ceiling="5", metadata={"tier": 1})
    return ledger.update_account(name, frozen="debits")


@pytest.mark.parametrize("via", WITH_JSON, indirect=True)
def test_a_null_in_any_field_of_an_update_changes_nothing(via):
    before = restricted(via.ledger)
    for field in AccountChange.__struct_fields__:
        with suppress(RefusedError):
            via.write("update", {"account": before.account, "metadata": {"tier": 1}, field: None})
        after = via.ledger.account(before.account)
        for name in (*LIMITS, "closed", "metadata"):
            assert getattr(before, name) == getattr(after, name), field


@pytest.mark.parametrize("via", WITH_JSON, indirect=True)
def test_a_null_in_any_field_of_an_opening_keeps_the_default_floor(via):
    for field in NewAccount.__struct_fields__:
        name = fresh("ada")
        with suppress(RefusedError):
            via.write("open", {"account": name, "currency": "EUR", field: None})
        with suppress(NotFoundError):
            assert 0 == via.ledger.account(name).floor, field


@pytest.mark.parametrize("via", LOCKING, indirect=True)
def test_a_null_does_not_lift_the_period_lock(via):
    via.ledger.lock_period("2001-01-31", reopen=True)
    with pytest.raises(RefusedError, match="through"):
        via.write("lock_period", {"through": None})
    assert "2001-01-31" == next(via.ledger.period_locks()).through


@pytest.mark.parametrize("field", LIMITS)
def test_the_error_names_the_new_spelling(http, field):
    with pytest.raises(RefusedError, match=f'{field}.* must not be null.*send "none"'):
        http.write("update", {"account": "ada", field: None})


@pytest.mark.parametrize(
    ("via", "word"),
    [*((name, "none") for name in WITH_JSON + WITH_NONE), *((name, None) for name in WITH_NONE)],
    indirect=["via"],
)
def test_none_removes_each_restriction(via, word):
    name, bank = restricted(via.ledger).account, fresh("bank")
    for field in LIMITS:
        via.write("update", {"account": name, field: word})
        assert getattr(via.ledger.account(name), field) is None
    via.write("open", {"account": bank, "currency": "EUR", "floor": word})
    assert via.ledger.account(bank).floor is None


def test_a_prepared_file_with_nulls_keeps_the_bytes_that_its_signers_approved(site):
    ledger = site.ledger
    prepared = ledger.prepare(ledger.update_account, "ada", **dict.fromkeys(LIMITS))
    document = json.loads(prepared.to_json())
    assert ["none"] * 3 == [document["request"][field] for field in LIMITS]
    document["request"] |= dict.fromkeys(LIMITS)
    assert prepared.raw == Prepared.from_json(json.dumps(document)).raw
