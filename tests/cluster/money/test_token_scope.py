"""A new token that can move money needs a scope or an explicit choice, however it is created."""

import pytest

from bitnexus import AccessError, Ledger, RejectedError
from bitnexus.node.keys.access import granted_client, load_clients
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import TOKENS_PATH, TokenGrant, digest_of, new_secret
from tests.cluster.money.interfaces import Command, RefusedError, fresh, open_accounts
from tests.node.cli_stage import run

CASES = [
    (["read", "pay"], None, False, False),
    (["transfer"], None, False, False),
    (["read", "pay"], "ada-*", False, True),
    (["transfer"], "ada-*", False, True),
    (["pay"], None, True, True),
    (["pay"], "ada-*", True, False),
    (["pay", "manage", "administer"], None, False, False),
    (["read", "record", "manage", "administer", "lock"], None, False, True),
]
"""The rights, the scope, the choice of all accounts, and whether the token is created."""


def options(rights, scope, all_accounts):
    words = [word for right in rights for word in ("--may", right)]
    if scope is not None:
        words += ["--user", scope]
    return [*words, "--all-accounts"] if all_accounts else words


def over_http(site, name, rights, scope, all_accounts):
    body = {"name": name, "digest": digest_of(new_secret().encode()).hex(), "may": rights}
    if scope is not None:
        body["users"] = [scope]
    if all_accounts:
        body["all_accounts"] = True
    response = site.http.post(site.url + TOKENS_PATH, json=body)
    return response.text if response.status_code == 422 else ""


def with_python(site, name, rights, scope, all_accounts):
    try:
        site.ledger.issue_token(name, may=rights, users=scope, all_accounts=all_accounts)
    except RejectedError as error:
        return str(error)
    return ""


def with_token_issue(site, name, *choices):
    try:
        Command(site).run("token", "issue", name, *options(*choices))
    except RefusedError as error:
        return str(error)
    return ""


def with_token_new(_site, name, *choices):
    return run("token", "new", name, *options(*choices)).stderr


@pytest.mark.parametrize("create", [over_http, with_python, with_token_issue, with_token_new])
@pytest.mark.parametrize("case", CASES, ids=str)
def test_token_that_can_pay_needs_a_choice_of_accounts(site, tmp_path, monkeypatch, create, case):
    monkeypatch.chdir(tmp_path)
    *choices, is_created = case
    error = create(site, name := fresh("app"), *choices)
    names = {token.name for token in site.ledger.tokens()}
    for file in tmp_path.glob("access.toml"):
        names |= {client.name for client in load_clients(file).values()}
    assert is_created == (name in names), error
    assert is_created or "--all-accounts" in error


def test_only_the_explicit_choice_debits_other_accounts(site):
    bank, ada = open_accounts(site.ledger, "bank", "ada", floor=None)
    scoped = site.ledger.issue_token(fresh("app"), may="pay", users="ada-*")
    with Ledger(site.url, token=scoped.secret) as client, pytest.raises(AccessError):
        client.transfer(bank, ada, "1", "EUR")
    service = site.ledger.issue_token(fresh("app"), may="pay", all_accounts=True)
    with Ledger(site.url, token=service.secret) as client:
        client.transfer(bank, ada, "1", "EUR")
    assert 1 == site.ledger.account(ada).balance


def test_existing_token_keeps_all_accounts(tmp_path):
    file = tmp_path / "access.toml"
    file.write_text(f'[app]\ntoken = "sha256:{"0" * 64}"\nmay = ["pay"]\n')
    assert 0 == run("token", "new", "reader", "--may", "read", "--file", file).code
    issued = granted_client(TokenGrant(name="app", digest="0" * 64, may=(Right.PAY,)))
    assert issued == load_clients(file)[bytes(32)]
    assert {Right.PAY} == issued.rights
