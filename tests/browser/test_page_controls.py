"""The explorer shows approvals, changed controls, and the actions of the right `lock`."""

import pytest
from playwright.sync_api import expect

from bitnexus import FileSigner
from tests.support.approval_cases import record_cases

UNLISTED = "not a key of these accounts"
UNCHECKED = "have not been compared"


@pytest.fixture(scope="module")
def cases(served, tmp_path_factory):
    return record_cases(served, tmp_path_factory.mktemp("keys"))


def visit(page, served, address, token="admin"):  # noqa: S107 - the name of a token
    page.add_init_script(f"sessionStorage.setItem('bitnexus-token', '{served.tokens[token]}')")
    page.goto(f"{served.url}#{address}")


def test_only_keys_of_none_of_the_accounts_are_marked(page, served, cases):
    for name, title, keys in (
        ("approved", "Signed by", cases.listed),
        ("reversal", "Signed by", cases.foreign),
        ("capture", "Hold signed by", cases.listed),
        ("foreign capture", "Hold signed by", cases.foreign),
        ("idle source", "Signed by", cases.listed),
        ("posting of zero", "Signed by", cases.foreign),
        ("before the keys", "Signed by", cases.foreign),
    ):
        visit(page, served, f"transfer/{cases.entries[name].id}")
        facts = page.locator(".facts", has_text=cases.entries[name].id)
        expect(facts).to_contain_text(f"{title}{keys[0]}")
        expect(facts).not_to_contain_text(UNCHECKED)
        expect(facts.get_by_text(UNLISTED)).to_have_count(2 if keys == cases.foreign else 0)


def test_a_scoped_token_learns_that_the_keys_are_unchecked(page, served, cases, tmp_path):
    bank, ada, _ = served.open()
    with served.ledger(signer=FileSigner.create(tmp_path / "key.pem")) as ledger:
        signed = ledger.transfer(bank, ada, "1", "EUR")
    visit(page, served, f"transfer/{signed.id}", "ada")
    expect(page.locator(".facts")).to_contain_text(UNCHECKED)


def test_a_group_shows_each_change_of_a_control(page, served, cases):
    for name, subject, changes in (
        ("unfrozen", "an account", ["Freeze: all → none", "Freeze: none → all"]),
        ("reopened", "the period lock", ["Lifted", "Set to 31 January 2020"]),
        ("only metadata", "an account", ["Metadata replaced"]),
    ):
        visit(page, served, f"transfer/{cases.entries[name].id}")
        expect(page.locator(".change")).to_have_text(changes)
        expect(page.locator(".note.warn")).to_contain_text(f"also changed {subject}")


def test_an_account_change_shows_the_old_and_the_new_values(page, served, cases):
    visit(page, served, "account/carl")
    added = [f"Key added: {key}" for key in cases.foreign]
    expected = ["Floor: 0.00 → \u22125.00", "Required signatures: 0 → 2", *added]
    expect(page.locator(".change")).to_have_text(expected)


def test_the_right_lock_offers_only_a_later_day(page, served, cases):
    visit(page, served, "month-end", "read-lock")
    page.get_by_role("button", name="Lock a period").click()
    expect(page.get_by_role("button", name="Lift the lock")).to_have_count(0)
    page.get_by_label("Last booking date to lock").fill("2020-01-30")
    expect(page.get_by_text("Your token cannot move the lock back")).to_be_visible()
    page.get_by_label("Last booking date to lock").fill("2020-02-29")
    page.get_by_role("button", name="Lock through").click()
    expect(page.get_by_role("heading", name="Locked through 29 February")).to_be_visible()
