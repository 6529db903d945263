"""Forced operations in the explorer: the two actions, their tags, the search and the proofs."""

import pytest
from playwright.sync_api import expect

from tests.browser.books_page import books, download, verify, visit

__all__ = ["books"]

FORCER = "read-pay-force"


@pytest.fixture(scope="module", autouse=True)
def newest_format(books):
    books.run(books.node.administration.upgrade(timeout_s=60))


def buttons(page):
    return page.locator(".heading .take-away > button")


def start(page, label, amount=None):
    page.get_by_role("button", name=label, exact=True).click()
    if amount is not None:
        page.get_by_role("dialog").get_by_label("Amount").fill(amount)
    return page.get_by_role("region", name="Effect")


def confirm(page, summary):
    page.get_by_role("button", name=summary).click()
    expect(page.get_by_role("alert")).to_contain_text(f"Recorded: {summary}")
    page.get_by_role("button", name="Close").click()


def balances(books, *names):
    return [str(books.run(books.node.account(name)).balance) for name in names]


def test_forced_refund_overdraws_the_payee_and_is_shown_everywhere(page, books):
    node, (bank, ada, shop) = books.node, books.run(books.open())
    paid = books.run(node.transfer(ada, shop, "30", "EUR"))
    books.run(node.transfer(shop, bank, "30", "EUR"))
    visit(page, books, f"transfer/{paid.id}", FORCER)
    expect(page.get_by_role("banner")).to_contain_text("force")
    expect(start(page, "Refund")).to_contain_text("insufficient funds")
    page.get_by_role("button", name="Cancel").click()
    expect(start(page, "Forced refund", "12")).to_contain_text("New balance \u221212.00")
    confirm(page, "Refund 12.00 EUR by force")
    assert ["82.00", "-12.00"] == balances(books, ada, shop)

    tags = page.locator(".tag.forced")
    expect(tags).to_have_count(1)
    page.get_by_role("region", name="History").get_by_role("link", name="Refund").click()
    expect(page.get_by_text("It ignored floors, ceilings and freezes")).to_be_visible()
    expect(verify(page)).to_contain_text("The outcome, override, postings")

    for view in ("account", "account-statement"):
        visit(page, books, f"{view}/{shop}", FORCER)
        expect(page.get_by_role("row", name="Refund Forced")).to_have_count(1)
        expect(tags).to_have_count(1)
    _, rows = download(page, "Download CSV")
    assert ["reverse"] == [row["kind"] for row in rows if row["forced"] == "yes"]
    page.get_by_role("button", name="Verify statement").click()
    expect(page.locator(".proof")).to_contain_text("no entry is missing or changed")

    visit(page, books, f"transfers?under={shop}", FORCER)
    expect(page.get_by_text("3 matching transfers")).to_be_visible()
    page.get_by_label("Only forced operations").check()
    page.get_by_role("button", name="Search", exact=True).last.click()
    expect(page.get_by_text("1 matching transfer.")).to_be_visible()
    expect(page.get_by_label("Only forced operations")).to_be_checked()
    expect(tags).to_have_count(1)
    _, rows = download(page, "Download CSV")
    assert [("reverse", "yes")] * 2 == [(row["kind"], row["forced"]) for row in rows]


def test_forced_capture_exceeds_the_hold_and_follows_its_end(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    hold = books.run(node.transfer(ada, shop, "90", "EUR", hold_s=3600))
    books.run(node.update_account(ada, frozen="all"))
    visit(page, books, f"transfer/{hold.id}", FORCER)
    effect = start(page, "Forced capture", "60")
    expect(effect).to_contain_text("30.00 EUR is released")
    page.get_by_label("Amount").fill("108")
    expect(effect).to_contain_text("18.00 EUR is debited without a reservation")
    confirm(page, "Capture 108.00 EUR by force")
    expect(buttons(page)).to_have_text(["Forced capture", "Refund", "Forced refund"])
    expect(start(page, "Forced capture", "2")).to_contain_text("2.00 EUR is debited without")
    confirm(page, "Capture 2.00 EUR by force")
    assert ["-10.00", "110.00"] == balances(books, ada, shop)


@pytest.mark.parametrize(("amount", "expected"), [("5", "4.50"), ("10", "9.00"), ("20", "18.00")])
def test_forced_capture_of_a_released_hold_is_shared_among_payees(page, books, amount, expected):
    node, (bank, ada, shop) = books.node, books.run(books.open())
    postings = [(ada, "-10", "EUR"), (shop, "9", "EUR"), (bank, "1", "EUR")]
    hold = books.run(node.transfer(postings=postings, hold_s=3600))
    books.run(node.void(hold.id))
    visit(page, books, f"transfer/{hold.id}", FORCER)
    start(page, "Forced capture", amount)
    confirm(page, f"Capture {amount}.00 EUR by force")
    expect(page.get_by_text("This hold was captured")).to_be_visible()
    assert [expected] == balances(books, shop)


@pytest.mark.parametrize(
    ("token", "forced"),
    [("teller", []), ("shop-read-pay-force", ["Forced refund"])],
)
def test_forced_actions_need_the_right_and_the_scope_of_the_payer(page, books, token, forced):
    node, (_, ada, shop) = books.node, books.run(books.open())
    hold = books.run(node.transfer(ada, shop, "30", "EUR", hold_s=3600))
    books.run(node.capture(hold.id, amount="10"))
    visit(page, books, f"transfer/{hold.id}", token)
    expect(buttons(page)).to_have_text(["Refund", *forced])


def test_proof_exposes_a_node_that_hides_an_override(page, books):
    _, ada, shop = books.run(books.open())
    paid = books.run(books.node.transfer(ada, shop, "300", "EUR", force=True))

    def hide(route):
        transfer = route.fetch().json()
        del transfer["forced"]
        route.fulfill(json=transfer)

    page.route(f"**/ledger/transfers/{paid.id}*", hide)
    visit(page, books, f"transfer/{paid.id}")
    expect(verify(page)).to_contain_text("The proof differs from this page")
