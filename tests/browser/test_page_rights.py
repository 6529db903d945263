"""The explorer offers a token only what the node allows, and keeps nothing for the next token."""

import re

import pytest
from playwright.sync_api import expect

from bitnexus.node.protocol.rights import Right
from tests.browser.books_page import url_of, visit
from tests.node.books_stage import TOKENS, served_books
from tests.support.loop_thread import LoopThread

LINKS = "[...document.querySelectorAll('a[href^=\"#\"]:not(.skip)')].map((link) => link.hash)"
NAMED_VIEWS = ("#account", "#account-statement", "#user", "#statement")
HOLD_TRANSFER_RESPONSE = """() => {
  const send = fetch;
  window.fetch = async (url, options) => {
    if (!url.pathname.endsWith("/transfers")) return send(url, options);
    window.fetch = send;
    const text = await (await send(url, options)).text();
    await new Promise((resolve) => { window.deliver = resolve; });
    return { ok: true, text: () => text };
  };
}"""


@pytest.fixture(scope="module")
def books(tmp_path_factory):
    """A ledger in which `ada-1` has paid `shop-1`, and has a hold, a decline and a record."""
    tokens = TOKENS | {"exact": (frozenset({Right.READ, Right.PAY, Right.RECORD}), ["ada-1"])}

    async def fill(node):
        for name in ("bank", "ada-1", "shop-1"):
            await node.open_account(name, currency="EUR", floor=None)
        await node.transfer("ada-1", "shop-1", "5", "EUR", metadata={"user": "eve"})
        await node.transfer("ada-1", "shop-1", "5", "EUR", hold_s=3600)
        await node.record_transaction(user_id="ada-1", kind="transfer", payload={"to": "eve"})

    with LoopThread() as thread:
        served = thread.enter(served_books(tmp_path_factory.mktemp("books"), tokens, size=1))
        served.run = thread.run
        served.run(fill(served.node))
        yield served


def sign_in(page, books, token, address):
    page.get_by_label("API token").fill(books.tokens[token])
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()
    page.evaluate(f"location.hash = '{address}'")


def sign_out(page):
    page.get_by_role("button", name="Sign out").click()
    expect(page).to_have_url(re.compile("#overview$"))


def lose(route):
    route.fetch()
    route.abort()


def crawl(page, addresses):
    """Follow one link to each view, and to each account and user. Return the visited views."""
    visited = set()
    for address in addresses:
        view, _, subject = address.partition("?")[0].partition("/")
        place = (view, subject if view in NAMED_VIEWS else "")
        if place in visited:
            continue
        visited.add(place)
        page.locator("h1").evaluate("(title) => title.dataset.old = true")
        page.evaluate(f"location.hash = '{address}'")
        expect(page.locator("h1:not([data-old])")).not_to_have_text("No access")
        expect(page.locator("main .loading")).to_have_count(0)
        addresses += page.evaluate(LINKS)
    return {view for view, _ in visited}


@pytest.mark.parametrize("token", ["exact", "recorder"])
def test_no_link_leads_to_a_refusal(page, books, token):
    refused = []
    page.on("response", lambda response: response.status == 403 and refused.append(response.url))
    visit(page, books, "block/1", token)
    expect(page.get_by_role("heading", level=1)).to_have_text("No access")
    is_reader = token == "exact"
    views = crawl(page, ["#search/1", "#user/ada-1"] if is_reader else ["#overview"])
    assert [] == refused
    assert is_reader == page.get_by_role("search").count()
    if not is_reader:
        assert {"#overview", "#health", "#record"} == views
        return
    assert {"#transfer", "#account", "#chain", "#new-transfer"} <= views
    assert "#open-account" not in views
    page.get_by_role("combobox", name="Search").fill("1")
    expect(page.get_by_role("option", name="ada-1").first).to_be_visible()
    expect(page.get_by_role("option", name="Block")).to_have_count(0)
    page.evaluate("location.hash = 'chain'")
    expect(page.get_by_role("button", name="Download signed head")).to_be_visible()
    expect(page.get_by_label("Verify a saved head")).to_have_count(0)


def test_a_token_with_a_prefix_opens_accounts_only_in_its_scope(page, books):
    visit(page, books, "overview", "ada-pay")
    expect(page.get_by_role("link", name="New transfer")).to_be_visible()
    page.get_by_role("link", name="Open an account").click()
    page.get_by_label("Currency", exact=True).fill("EUR")
    page.get_by_label("Name").fill("eve-2")
    expect(page.get_by_role("main")).to_contain_text("scoped to these accounts: ada-*")
    expect(page.get_by_role("button", name="Open account")).to_be_disabled()
    page.get_by_label("Name").fill("ada-2")
    page.keyboard.press("Enter")
    expect(page.get_by_text("Recorded with the id")).to_be_visible()  # it may not read the account


def test_unknown_rights_offer_nothing_until_a_retry_succeeds(page, books):
    page.route("**/api/v1/access", lambda route: route.abort())
    visit(page, books, "accounts", "old")
    expect(page.get_by_role("alert")).to_contain_text("Your rights could not be read")
    expect(page.locator("a, button")).to_have_text(["Sign out"])
    page.unroute_all(behavior="wait")
    expect(page.get_by_text("rights: read, record")).to_be_visible()
    expect(page.get_by_role("link", name="New transfer")).to_have_count(0)


def test_a_draft_ends_with_the_sign_out_and_yields_to_the_payer_in_the_url(page, books):
    page.goto(url_of(books))
    sign_in(page, books, "teller", "new-transfer?from=ada-1&currency=EUR")
    payer = page.get_by_label("From", exact=True)
    payer.fill("bank")
    expect(page).to_have_url(re.compile("#new-transfer$"))
    page.reload()
    expect(payer).to_have_value("bank")
    page.evaluate("location.hash = 'new-transfer?from=ada-1&currency=EUR'")
    expect(payer).to_have_value("ada-1")
    for address, label in (
        ("new-transfer", "Memo"),
        ("open-account", "Name"),
        ("record", "User"),
    ):
        page.evaluate(f"location.hash = '{address}'")
        expect(page).to_have_title(re.compile(f"^{address[:3]}", re.IGNORECASE))
        page.get_by_label(label).fill("private")
    sign_out(page)
    assert "private" not in page.evaluate("JSON.stringify(sessionStorage)")


def test_only_the_sending_token_recovers_an_unknown_outcome(page, books):
    page.goto(url_of(books))
    page.route(re.compile("/ledger/(transfers|transactions)$"), lose)
    sign_in(page, books, "teller", "record")
    for label in ("User", "Kind"):
        page.get_by_label(label).fill("lost")
    page.keyboard.press("Enter")
    expect(page.get_by_text("may have been recorded")).to_be_visible()
    page.evaluate("location.hash = 'new-transfer?from=bank&currency=EUR'")
    page.get_by_label("To", exact=True).fill("shop-1")
    page.get_by_label("Amount").fill("3")
    page.get_by_role("button", name="Review").click()
    page.get_by_role("button", name="Transfer 3.00 EUR").click()
    expect(page.get_by_text("may have been recorded")).to_be_visible()
    page.unroute_all(behavior="wait")
    sign_out(page)
    sign_in(page, books, "admin", "new-transfer")
    expect(page.get_by_label("To", exact=True)).to_have_value("")
    sign_out(page)
    sign_in(page, books, "teller", "new-transfer?from=ada-1")
    expect(page.get_by_text("Resolve it before you pay from ada-1")).to_be_visible()
    page.get_by_role("button", name="Send again").click()
    expect(page).to_have_url(re.compile("#transfer/"))
    assert "-3.00" == str(books.run(books.node.account("bank")).balance)
    page.evaluate("location.hash = 'record'")
    page.get_by_role("button", name="Send again").click()
    page.get_by_role("link", name="lost").click()
    expect(page.locator(".statement .kind")).to_have_text(["lost"])


def test_a_response_after_the_sign_out_leaves_the_outcome_to_its_token(page, books):
    before = books.run(books.node.account("ada-1")).balance
    page.goto(url_of(books))
    sign_in(page, books, "teller", "new-transfer?from=shop-1&currency=EUR")
    page.get_by_label("To", exact=True).fill("ada-1")
    page.get_by_label("Amount").fill("2")
    page.get_by_role("button", name="Review").click()
    page.evaluate(HOLD_TRANSFER_RESPONSE)
    page.get_by_role("button", name="Transfer 2.00 EUR").click()
    page.wait_for_function("() => window.deliver")
    sign_out(page)
    page.evaluate("deliver()")
    sign_in(page, books, "teller", "new-transfer")
    assert "ada-1" == page.get_by_label("To", exact=True).input_value()
    page.get_by_role("button", name="Send again").click()
    expect(page).to_have_url(re.compile("#transfer/"))
    assert before + 2 == books.run(books.node.account("ada-1")).balance


def test_a_record_that_was_edited_after_a_lost_receipt_can_get_a_new_id(page, books):
    page.route("**/ledger/transactions", lose, times=1)
    visit(page, books, "record", "teller")
    for label in ("User", "Kind"):
        page.get_by_label(label).fill("edited")
    page.keyboard.press("Enter")
    expect(page.get_by_text("may have been recorded")).to_be_visible()
    page.get_by_label("Kind").fill("second")
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Start a new attempt")).to_be_visible()
    expect(page.get_by_text("may have been recorded")).to_have_count(0)
    page.get_by_role("button", name="Start a new attempt").click()
    page.get_by_role("button", name="Record", exact=True).click()
    page.get_by_role("link", name="edited").click()
    expect(page.locator(".statement .kind")).to_have_text(["second", "edited"])
