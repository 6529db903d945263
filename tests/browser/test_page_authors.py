"""The explorer shows who made a transfer, a refund, a freeze and a period lock."""

import pytest
from playwright.sync_api import expect

from tests.browser.books_page import verify


@pytest.fixture(scope="module")
def order(served):
    """A payment, its refund, a freeze and a lock, each by another token."""
    with served.ledger() as ledger:
        ledger.upgrade_chain()
    _, ada, shop = served.open()
    with served.ledger("teller") as ledger:
        paid = ledger.transfer(ada, shop, "19.99", "EUR", memo="Tea")
    with served.ledger("pay") as ledger:
        refund = ledger.reverse(paid.id, amount="5")
    with served.ledger("manage") as ledger:
        ledger.update_account(ada, frozen="debits")
    with served.ledger("manage-administer") as ledger:
        ledger.lock_period("2020-01-31")
    return ada, paid, refund


def visit(page, served, address, token="admin"):  # noqa: S107 - the name of a token
    page.add_init_script(f"sessionStorage.setItem('bitnexus-token', '{served.tokens[token]}')")
    page.goto(f"{served.url}#{address}")


def test_pages_show_each_author(page, served, order):
    ada, paid, refund = order
    for transfer, author in ((paid, "teller"), (refund, "pay")):
        visit(page, served, f"transfer/{transfer.id}")
        expect(page.locator(".facts")).to_contain_text(f"Author{author}")
        expect(page.get_by_role("region", name="History")).to_contain_text(f"by {author}")
    visit(page, served, f"account/{ada}")
    expect(page.get_by_role("row", name="Debits frozen by manage")).to_be_visible()
    visit(page, served, "month-end")
    page.get_by_text("History of the lock").click()
    expect(page.locator(".locks")).to_contain_text("by manage-administer")


def test_scoped_token_sees_no_author(page, served, order):
    ada, paid, _ = order
    visit(page, served, f"transfer/{paid.id}", "ada")
    expect(page.get_by_role("region", name="History")).to_contain_text("Refund")
    expect(page.locator("main")).not_to_contain_text("teller")
    expect(page.get_by_label("Disclose the author")).to_have_count(0)
    visit(page, served, f"account/{ada}", "ada")
    expect(page.get_by_role("row", name="Debits frozen")).to_be_visible()
    expect(page.locator(".author")).to_have_count(0)


def test_proof_covers_the_author_only_on_request(page, served, order):
    visit(page, served, f"transfer/{order[1].id}")
    proof = verify(page)
    expect(proof).to_contain_text("The proof does not cover the author")
    page.get_by_label("Disclose the author").check()
    page.get_by_role("button", name="Verify proof").click()
    expect(proof).to_contain_text("a node recorded the token teller as the author. Only the")
    expect(proof).to_contain_text("The proof is valid")
    expect(proof).not_to_contain_text("does not cover the author")


def test_page_with_a_false_author_does_not_match_its_proof(page, served, order):
    def falsify(route):
        route.fulfill(json=route.fetch().json() | {"author": "mallory"})

    page.route(f"**/transfers/{order[1].id}*", falsify)
    visit(page, served, f"transfer/{order[1].id}")
    page.get_by_label("Disclose the author").check()
    expect(verify(page)).to_contain_text("The proof is invalid")
    page.unroute_all(behavior="ignoreErrors")
