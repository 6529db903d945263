"""Closing a month in the explorer, and the tree of a ledger that does not fit on one page."""

import os
import subprocess
import sys

import pytest
from playwright.sync_api import expect

from bitnexus.node.books import account_tree
from tests.browser.books_page import PHONE, UNAVAILABLE, books, url_of, visit

__all__ = ["books"]

MARCH = "month-end?from=2020-03-01&to=2020-03-31"
OVERFLOWING = """() => [...document.querySelectorAll("main .money")].filter((one) => {
  const range = document.createRange();
  range.selectNodeContents(one);
  const text = range.getBoundingClientRect();
  const box = (one.closest("td, dd, li, h1, .card") ?? one.parentElement).getBoundingClientRect();
  const right = Math.min(box.right, innerWidth);
  return text.width > 0 && (text.left < box.left - 1 || text.right > right + 1);
}).map((one) => one.textContent)"""


def download(page):
    with page.expect_download() as started:
        page.get_by_role("button", name="Download CSV").click()
    return started.value.path().read_bytes()


def test_month_is_locked_once_and_its_reports_are_issued_again(page, books, tmp_path):
    node = books.node
    for name in ("bank", "=shop", "=shop:tips"):
        books.run(node.open_account(name, currency="EUR", floor=None))
    books.run(node.transfer("bank", "=shop", "100", "EUR", date="2020-02-29"))
    index = books.run(node.transfer("=shop", "=shop:tips", "7", "EUR", date="2020-03-31")).index
    visit(page, books, MARCH)
    own = page.get_by_role("row", name="own balance")
    expect(own.locator(".n")).to_have_text(["100.00 EUR", "7.00 EUR", "\u2013", "93.00 EUR"])
    balance = download(page)
    own.get_by_role("link").click()
    expect(page.get_by_text("Opening balance").first).to_be_visible()
    statement, statement_url = download(page), page.url
    books.run(node.transfer("bank", "=shop", "1", "EUR", date="2020-03-20"))
    visit(page, books, MARCH)
    page.reload()
    page.get_by_role("button", name="Lock a period").click()
    page.get_by_role("button", name="Lock through 31 March 2020").dblclick()
    page.get_by_role("button", name="Close").click()
    expect(page.get_by_role("heading", name="Trial balance Locked")).to_be_visible()
    expect(own).to_contain_text("94.00 EUR")
    page.get_by_role("button", name="Lift the lock").click()
    page.get_by_role("button", name="Unlock all periods").dblclick()
    page.get_by_role("button", name="Close").click()
    expect(page.get_by_role("heading", name="No period is locked")).to_be_visible()
    page.get_by_text("History of the lock").click()
    expect(page.locator(".locks b")).to_have_text(["Lifted", "Locked through 31 March 2020"])
    page.get_by_label("As of block").fill(str(index))
    page.keyboard.press("Enter")
    expect(own).to_contain_text("93.00 EUR")
    assert balance == download(page)
    page.goto(statement_url)
    expect(page.get_by_text("Opening balance").first).to_be_visible()
    assert statement == download(page)
    options = f"--from 2020-03-01 --at 2020-03-31 --at-index {index} --node {url_of(books)}"
    command = f"-m bitnexus.cluster trial-balance {options} -o {tmp_path}/march.csv"
    environment = os.environ | {"BITNEXUS_TOKEN": books.tokens["old"]}
    subprocess.run([sys.executable, *command.split()], env=environment, check=True)
    assert balance == (tmp_path / "march.csv").read_bytes()


@pytest.mark.parametrize("token", ["old", "market-read"])
def test_token_that_may_not_lock_has_no_action(page, books, token):
    visit(page, books, MARCH, token=token)
    expect(page.get_by_role("heading", name="No period is locked")).to_be_visible()
    expect(page.get_by_role("heading", name="Trial balance")).to_be_visible()
    assert 0 == page.get_by_role("region", name="Period lock").get_by_role("button").count()


def test_form_questions_a_far_booking_date(page, books):
    _, ada, shop = books.run(books.open())
    visit(page, books, f"new-transfer?from={ada}&currency=EUR")
    for label, text in (("To", shop), ("Amount", "1")):
        page.get_by_label(label, exact=True).fill(text)
    page.get_by_label("Booking date (").fill("2962-03-01")
    question = page.get_by_label("years in the future")
    expect(question).to_be_visible()
    assert not page.locator("form.record").evaluate("(form) => form.checkValidity()")
    question.check()
    page.get_by_role("button", name="Review").click()
    page.get_by_role("button", name="Transfer 1.00 EUR").click()
    page.wait_for_url("**/#transfer/*")


def test_tree_sums_the_accounts_that_it_has_not_loaded(page, books, monkeypatch):
    monkeypatch.setattr(account_tree, "PAGE_READS", 220)

    async def fill():
        async with books.node.batch() as batch:
            batch.open_account("issuer", currency="USD", floor=None)
            for number in range(250):
                batch.open_account(f"many:{number:03}", currency="USD")
                batch.transfer("issuer", f"many:{number:03}", "2", "USD")

    books.run(fill())
    visit(page, books, "accounts")
    expect(page.get_by_role("row", name="many 250 accounts")).to_contain_text("500.00 USD")
    page.get_by_role("button", name="many").click()
    for shown in (100, 200):
        expect(page.locator("a[title^='many:']")).to_have_count(shown)
        page.get_by_role("button", name="Show more").click()
    expect(page.locator("a[title^='many:']")).to_have_count(250)

    monkeypatch.setattr(account_tree, "PAGE_READS", 40)  # pages end early, as on a busy node
    visit(page, books, "month-end")
    page.emulate_media(media="print")
    expect(page.get_by_role("button", name="many").locator("small")).to_be_visible()
    page.get_by_role("button", name="many").click()
    expect(page.locator("a[title^='many:']")).to_have_count(100)
    expect(page.get_by_text("This list is incomplete")).to_be_visible()
    page.emulate_media(media="screen")
    page.get_by_title("many:099").click()
    expect(page.get_by_text("Opening balance").first).to_be_visible()
    page.go_back()
    expect(page.locator("a[title^='many:']")).to_have_count(100)

    page.evaluate("""() => {
      window.printed = [];
      window.print = () => printed.push(document.querySelectorAll("a[title^='many:']").length);
    }""")
    page.route("**/account-tree*", lambda route: route.fulfill(**UNAVAILABLE))
    page.get_by_role("button", name="Print").click()
    expect(page.get_by_role("table").get_by_role("alert")).to_contain_text("no leader is known")
    expect(page.locator("a[title^='many:']")).to_have_count(100)
    page.unroute_all(behavior="wait")
    expect(page.get_by_role("button", name="Print")).to_be_enabled()
    assert [250] == page.evaluate("printed")

    visit(page, books, "accounts?search=many")
    page.get_by_role("button", name="Show more accounts").click()
    page.get_by_role("link", name="many:099").click()
    expect(page.get_by_role("link", name="Statement")).to_be_visible()
    page.go_back()
    expect(page.get_by_role("link", name="many:099")).to_be_visible()


def test_report_as_of_a_block_beyond_the_chain_names_the_newest_block(page, books):
    _, ada, _ = books.run(books.open())
    newest = books.node.applied_index
    for ahead, view in enumerate(("month-end", f"account-statement/{ada}"), 1):
        visit(page, books, f"{view}?block={newest + ahead}", "ada")
        message = f"There is no block {newest + ahead}. This node's newest block is {newest}."
        expect(page.get_by_role("alert")).to_contain_text(message)


@pytest.mark.parametrize("context_options", [PHONE])
def test_amounts_with_18_decimals_fit_a_phone(page, books):
    node, amount = books.node, "1234567890123456.123456789012345678"
    for name in ("eth:mint", "eth:vault"):
        books.run(node.open_account(name, currency="ETH", decimals=18, floor=None))
    hold = books.run(node.transfer("eth:vault", "eth:mint", amount, "ETH", hold_s=600))
    books.run(node.capture(hold.id, amount="1.5", final=False))
    paid = books.run(node.transfer("eth:mint", "eth:vault", amount, "ETH"))
    for address, last in (
        ("overview", ".transfers"),
        ("accounts?search=eth:", ".tree"),
        ("month-end?from=2021-01-01&to=2999-01-01", ".tree"),
        ("account/eth:vault", "[aria-label='Open holds'] table"),
        ("account-statement/eth:vault", ".paper table"),
        (f"transfer/{paid.id}", ".postings"),
        (f"transfer/{hold.id}", ".story"),
    ):
        visit(page, books, address)
        expect(page.locator(f"{last} .money.long:visible").first).to_be_visible()
        assert [] == page.evaluate(OVERFLOWING), address
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), address
