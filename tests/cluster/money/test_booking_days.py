"""A new scoped token books only within one day of today, unless its issuer chose otherwise."""

from datetime import UTC, datetime, timedelta

import pytest

from bitnexus import AccessError, Ledger
from bitnexus.node.keys.access import granted_client, load_clients
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import TOKENS_PATH, TokenGrant, digest_of, new_secret
from bitnexus.testing import MemoryLedger
from tests.cluster.money.interfaces import Command, fresh, open_accounts
from tests.node.cli_stage import run

CASES = [
    ("ada-*", None, 1),
    ("ada-*", "any", None),
    ("ada-*", 30, 30),
    ("ada-*", 0, 0),
    (None, None, None),
    (None, 1, 1),
]
"""The scope, the requested booking days, and the resulting limit."""


def options(users, days):
    words = ["--may", "pay", "--json"]
    words += ["--all-accounts"] if users is None else ["--user", users]
    return words if days is None else [*words, "--booking-days", days]


def over_http(site, users, days):
    secret = new_secret()
    body = {"name": fresh("app"), "digest": digest_of(secret.encode()).hex(), "may": ["pay"]}
    body |= {"users": users and [users], "all_accounts": not users, "booking_days": days}
    site.http.post(site.url + TOKENS_PATH, json=body).raise_for_status()
    return secret


def with_python(site, users, days):
    return site.ledger.issue_token(
        fresh("app"), may="pay", users=users, all_accounts=not users, booking_days=days
    ).secret


def with_the_command(site, users, days):
    return (
        Command(site).run("token", "issue", fresh("app"), *options(users, days)).document["token"]
    )


def check_limit(admin, client, limit):
    wallet, savings = open_accounts(admin, "ada", "ada", floor=None)
    client.transfer(wallet, savings, "1", "EUR")
    for distance in (-400, -10, 10, 400):
        day = datetime.now(UTC).date() + timedelta(distance)
        if limit is None or abs(distance) <= limit:
            client.transfer(wallet, savings, "1", "EUR", date=day)
        else:
            with pytest.raises(AccessError, match=f"booking_days = {limit}\\."):
                client.transfer(wallet, savings, "1", "EUR", date=day)


@pytest.mark.parametrize("issue", [over_http, with_python, with_the_command])
@pytest.mark.parametrize(("users", "days", "limit"), CASES)
def test_an_issued_token_has_its_limit(site, issue, users, days, limit):
    with Ledger(site.url, token=issue(site, users, days)) as client:
        check_limit(site.ledger, client, limit)


@pytest.mark.parametrize(("users", "days", "limit"), CASES)
def test_a_client_in_memory_has_its_limit(users, days, limit):
    with (
        MemoryLedger() as admin,
        admin.client(may="pay", users=users or (), booking_days=days) as client,
    ):
        check_limit(admin, client, limit)


@pytest.mark.parametrize(("users", "days", "limit"), CASES)
def test_the_access_file_stores_the_limit(tmp_path, users, days, limit):
    file = tmp_path / "access.toml"
    assert 0 == run("token", "new", "app", "--file", file, *options(users, days)).code
    assert [limit] == [client.booking_days for client in load_clients(file).values()]


def test_an_existing_token_keeps_any_date(tmp_path):
    stored = TokenGrant(name="app", digest="0" * 64, may=(Right.PAY,), users=("ada",))
    assert granted_client(stored).booking_days is None
    file = tmp_path / "access.toml"
    file.write_text(f'[app]\ntoken = "sha256:{"0" * 64}"\nmay = ["pay"]\nusers = ["ada"]\n')
    assert [None] == [client.booking_days for client in load_clients(file).values()]


def test_a_retry_keeps_its_outcome_after_its_date_has_become_too_old():
    with MemoryLedger() as admin, admin.client(may="pay", users="ada-*") as client:
        accounts = open_accounts(admin, "ada", "ada", floor=None)
        fields = {"date": admin.advance(seconds=0).date(), "id": f"{accounts[0]}:order-1"}
        first = client.transfer(*accounts, "1", "EUR", **fields)
        admin.advance(seconds=5 * 86_400)
        assert first.id == client.transfer(*accounts, "1", "EUR", **fields).id
