"""A day selects by booking date and a time by recording time, unless `by` is set.

The subject has two deposits of 1.00 that are recorded today and are booked in 2999. At the end of
2998, its balance is therefore 0 by booking date and 2 by recording time. A ledger in
memory has no date index, like a node that is rebuilding it.
"""

import json
from decimal import Decimal

import pytest

from bitnexus import RejectedError
from bitnexus.node.api.routes import ROUTES
from tests.cluster.money.interfaces import (
    Command,
    Python,
    RefusedError,
    TypeScript,
    fresh,
    open_accounts,
)

DAY = "2998-12-31"
TIME = "2998-12-31T00:00:00Z"
CASES = [(DAY, None, 0), (TIME, None, 2), (DAY, "time", 2), (DAY, "date", 0)]
"""The end of the period, `by`, and the balance."""

ROUTE_READS = {
    "readAccount": ("accounts/{}", "at", lambda page: page["balance"]),
    "listEntries": ("accounts/{}/entries", "to", lambda page: page["entries"][0]["balance"]),
    "getStatement": ("accounts/{}/statement", "to", lambda page: page["closing_balance"]),
    "readTrialBalance": ("trial-balance", "at", lambda page: page["sums"][0]["balance"]),
    "proveStatement": ("accounts/{}/proof", "to", lambda page: 0 if "summary" in page else 2),
}
"""Only a proof by booking date has a `summary`. The clients' tests verify the proved balance."""


def subject(ledger):
    (bank,) = open_accounts(ledger, "bank", floor=None)
    name = fresh("loan") + ":own"
    ledger.open_account(name, currency="EUR")
    for _ in range(2):
        ledger.transfer(bank, name, "1", "EUR", date="2999-06-30")
    return name


def by_of(by):
    return {} if by is None else {"by": by}


def proof_by(end, by):
    """Name the default of other reads, which the proof of a balance does not have."""
    return by or by_of("date" if end == DAY else None)


def test_the_table_has_every_route_with_by():
    with_by = {r.operation_id for r in ROUTES if any(p.name == "by" for p in r.parameters)}
    assert ROUTE_READS.keys() == with_by


@pytest.mark.parametrize("via", ["http", "elixir"], indirect=True)
@pytest.mark.parametrize("route", ROUTE_READS)
def test_routes(via, route):
    name, (path, field, balance_in) = subject(via.ledger), ROUTE_READS[route]
    for end, by, expected in CASES:
        query = {field: end} | by_of(by) | ({} if "{}" in path else {"prefix": name})
        assert expected == Decimal(balance_in(via.read(path.format(name).split("/"), query))), query


@pytest.mark.parametrize("via", ["python", "memory", "embedded"], indirect=True)
@pytest.mark.parametrize(("end", "by", "expected"), CASES)
def test_python(via, end, by, expected):
    name, by = subject(via.ledger), by_of(by)
    balances = [
        via.call("account", name, at=end, **by)["balance"],
        via.call("entries", name, until=end, **by)[0]["balance"],
        via.call("trial_balance", prefix=name, at=end, **by)["sums"][0]["balance"],
        next(via.ledger.statement(name, until=end, **by)).closing_balance,
        via.ledger.entries_page(name, until=end, **by).entries[0].balance,
        via.ledger.trial_balance_page(prefix=name, at=end, **by).sums[0].balance,
        via.ledger.balance_proof(name, at=end, **proof_by(end, by)).closing_balance,
        via.ledger.statement_proof(name, until=end, **by).closing_balance,
    ]
    assert [expected] * len(balances) == list(map(Decimal, balances))


@pytest.mark.parametrize(("end", "by", "expected"), CASES)
def test_typescript(typescript, end, by, expected):
    name, call = subject(typescript.ledger), typescript.call
    at, to = {"at": end} | by_of(by), {"to": end} | by_of(by)
    balances = [
        call("account", name, at)["balance"],
        call("entriesPage", name, to)["entries"][0]["balance"],
        call("statementPage", name, to)["closing_balance"],
        call("trialBalance", at | {"prefix": name})["sums"][0]["balance"],
        call("balanceProof", name, {"at": end} | proof_by(end, by_of(by)))["closing_balance"],
        call("statementProof", name, to)["closing_balance"],
    ]
    assert [expected] * len(balances) == list(map(Decimal, balances))


@pytest.mark.parametrize(("end", "by", "expected"), CASES)
def test_commands(command, end, by, expected):
    name, options = subject(command.ledger), ["--json", *(["--by", by] if by else [])]
    rows = command.run("statement", name, "--to", end, *options).stdout.splitlines()
    balances = [
        command.run("balance", name, "--at", end, *options).document["balance"],
        command.run("account", "show", name, "--at", end, *options).document["balance"],
        command.run("trial-balance", name, "--at", end, *options).document["sums"][0]["balance"],
        sum(Decimal(json.loads(row)["amount"]) for row in rows),
    ]
    assert [expected] * len(balances) == list(map(Decimal, balances))


def proved_by(via, name, directory):
    """Request the default proof of a balance at the end of `DAY`, and return its selection."""
    match via:
        case Command():
            options = "--at", DAY, "--proof", directory / name, "--json"
            return via.run("balance", name, *options).document["by"]
        case TypeScript():
            return via.call("balanceProof", name, {"at": DAY})["by"]
        case Python():
            try:
                return via.ledger.balance_proof(name, at=DAY).by
            except RejectedError as error:
                raise RefusedError(str(error)) from error
    page = via.read(["accounts", name, "proof"], {"to": DAY, "balance_only": "true"})
    return "date" if "booking" in page else "time"


@pytest.mark.parametrize(
    "via", ["http", "elixir", "command", "python", "memory", "typescript"], indirect=True
)
def test_default_proof_of_a_balance_is_by_recording_time_or_is_refused(via, tmp_path):
    (empty,) = open_accounts(via.ledger, "empty")
    assert "time" == proved_by(via, empty, tmp_path)
    with pytest.raises(RefusedError, match=r"recorded balance is 2\.00 .* booking date is 0\.00"):
        proved_by(via, subject(via.ledger), tmp_path)


@pytest.mark.parametrize("first", [{}, {"by": "time"}], ids=["by date", "by time"])
def test_a_cursor_keeps_the_selection_of_its_first_page(http, first):
    name = subject(http.ledger)
    prefix = name.removesuffix("own")
    http.ledger.open_account(f"{prefix}a", currency="EUR")
    query = {"prefix": prefix, "at": DAY, "limit": 1}
    after = http.read(["trial-balance"], query | first)["next"]
    (account,) = http.read(["trial-balance"], query | {"after": after})["accounts"]
    assert (2 if first else 0) == Decimal(account["balance"])

    query = {"to": "2999-12-31", "limit": 1}
    for route in ("entries", "proof"):
        path = ["accounts", name, route]
        page = http.read(path, query | first)
        following = query | {"after": page["next"]} | {n: page[n] for n in ["size"] if n in page}
        explicit = http.read(path, following | (first or {"by": "date"}))
        assert explicit["next"] == http.read(path, following)["next"]
