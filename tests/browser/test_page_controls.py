"""The explorer shows approvals, changed controls, and the actions of the right `lock`."""

import re

import pytest
from playwright.sync_api import expect

from bitnexus import FileSigner
from tests.support.approval_cases import Cases
from tests.support.seeded_approvals import seeded_cases

UNLISTED = "not a key of a debited account"
UNCHECKED = "have not been compared"


@pytest.fixture(scope="module")
def cases(served, tmp_path_factory):
    return Cases(served, tmp_path_factory.mktemp("keys"))


def visit(page, served, address, token="admin"):  # noqa: S107 - the name of a token
    page.add_init_script(f"sessionStorage.setItem('bitnexus-token', '{served.tokens[token]}')")
    page.goto(f"{served.url}#{address}")


def check_marks(page, served, case):
    visit(page, served, f"transfer/{case.entry.id}")
    facts = page.locator(".facts", has_text=f"Id{case.entry.id}")
    expect(facts).to_be_visible()
    expect(page.locator('[aria-busy="true"]')).to_have_count(0)
    if page.get_by_role("button", name="Check the approvals").count():
        page.get_by_role("button", name="Check the approvals").click()
        expect(page.get_by_text("have not been checked")).to_have_count(0)
        expect(page.locator('[aria-busy="true"]')).to_have_count(0)

    def keys_in(locator):
        return sorted(set(re.findall(r"[0-9a-f]{64}", " ".join(locator.all_inner_texts()))))

    assert 0 == page.get_by_role("alert").count()
    assert UNCHECKED not in facts.inner_text()
    assert case.hold_keys == keys_in(facts.locator("div", has_text="Hold signed by"))
    assert case.unlisted == keys_in(facts.locator("p", has_text=UNLISTED))
    assert bool(case.accounts) == page.get_by_text("also changed an account").count()
    assert bool(case.periods) == page.get_by_text("also changed the period lock").count()


def test_each_transfer_has_the_marks_of_the_journal_without_reading_a_block(page, served, cases):
    blocks = []
    page.on("request", lambda request: "/blocks/" in request.url and blocks.append(request.url))
    for case in cases.named.values():
        check_marks(page, served, case)
    assert [] == blocks


@pytest.mark.thorough
def test_seeded_transfers_have_the_marks_of_the_model(page, served, cases, tmp_path):
    for case in seeded_cases(served, tmp_path, seed=0, rounds=200):
        check_marks(page, served, case)


def test_a_hold_and_its_capture_show_an_unsigned_increase(page, served, cases):
    capture = cases.named["unsigned increase"].entry
    for transfer in (capture.id, capture.original):
        visit(page, served, f"transfer/{transfer}")
        expect(page.locator(".facts", has_text=f"Id{transfer}")).to_be_visible()
        expect(page.get_by_text("increased without some of the keys")).to_be_visible()
    page.get_by_role("region", name="History").get_by_role("link", name="increase").click()
    expect(page.get_by_text("No money moved. It left the hold open")).to_be_visible()


def test_marks_that_need_many_requests_wait_for_a_click(page, served, cases):
    bank, ada, _ = served.open()
    with served.ledger() as ledger, ledger.atomic() as group:
        group.transfer(bank, ada, "1", "EUR")
        for number in range(20):
            group.update_account(ada, metadata={"number": number})
        group.update_account(ada, floor="-1")
    visit(page, served, f"transfer/{group.results[0].id}")
    page.get_by_role("button", name="Check the approvals").click()
    expect(page.get_by_text("also changed an account")).to_be_visible()


def test_a_scoped_token_learns_that_a_group_may_hide_a_change(page, served, cases):
    bank, ada, _ = served.open()
    with served.ledger() as ledger, ledger.atomic() as group:
        group.lock_period(None)
        group.transfer(ada, bank, "1", "EUR")
        group.update_account(ada, frozen="all")
        group.lock_period("2020-01-31")
    visit(page, served, f"transfer/{group.results[1].id}", "ada")
    expect(page.get_by_text("may have changed an account or the period lock")).to_be_visible()
    expect(page.get_by_text("also changed an account")).to_be_visible()


def test_a_scoped_token_learns_that_the_keys_are_unchecked(page, served, cases, tmp_path):
    bank, ada, _ = served.open()
    with served.ledger(signer=FileSigner.create(tmp_path / "key.pem")) as ledger:
        signed = ledger.transfer(bank, ada, "1", "EUR")
    visit(page, served, f"transfer/{signed.id}", "ada")
    expect(page.locator(".facts")).to_contain_text(UNCHECKED)


def test_a_group_shows_each_change_of_a_control(page, served, cases):
    for name, changes in (
        ("unfrozen", ["Freeze: all → none", "Freeze: none → all"]),
        ("reopened", ["Lifted", "Set to 31 January 2020"]),
        ("only metadata", ["Metadata tier: none → 2"]),
        ("same", ["Nothing changed"]),
    ):
        visit(page, served, f"transfer/{cases.named[name].entry.id}")
        expect(page.locator(".facts")).to_contain_text(cases.named[name].entry.id)
        for _ in changes:
            page.get_by_role("button", name="Show changes").first.click()
        expect(page.locator(".change")).to_have_text(changes)


def test_an_account_change_reads_its_block_on_a_click_and_retries(page, served, cases):
    blocks = []
    page.on("request", lambda request: "/blocks/" in request.url and blocks.append(request.url))
    page.route("**/blocks/*", lambda route: route.abort(), times=1)
    visit(page, served, "account/carl")
    page.get_by_role("button", name="Show changes").click()
    added = [f"Key added: {key}" for key in cases.foreign]
    expected = ["Floor: 0.00 → \u22125.00", "Required signatures: 0 → 2", *added]
    expect(page.locator(".change")).to_have_text(expected)
    assert 2 == len(blocks)


def test_the_right_lock_offers_only_a_later_day(page, served, cases):
    visit(page, served, "month-end", "read-lock")
    page.get_by_role("button", name="Lock a period").click()
    expect(page.get_by_role("button", name=re.compile("Lift|Reopen"))).to_have_count(0)
    page.get_by_label("Last booking date to lock").fill("2020-01-30")
    expect(page.get_by_text("The earlier days are already locked")).to_be_visible()
    page.get_by_label("Last booking date to lock").fill("2020-02-29")
    page.get_by_role("button", name="Lock through").click()
    expect(page.get_by_role("heading", name="Locked through 29 February")).to_be_visible()
