"""Finding a payment in the explorer, typing amounts, and the header on a phone."""

import pytest
from playwright.sync_api import expect

from bitnexus import NewTransfer
from bitnexus.node.books import read_budget
from tests.browser.books_page import MARKUP, PHONE, books, search, visit

__all__ = ["books"]

AMOUNTS = [
    ("12,50", 2, "12.50"),
    (" \u221212.5 ", 2, "-12.5"),
    ("1,250.00", 2, "1250.00"),
    ("1.250,00", 2, "1250.00"),
    ("1\u202f250,5", 2, "1250.5"),
    ("1'250", 0, "1250"),
    ("1.250.000", 3, "1250000"),
    ("0,250", 3, "0.250"),
    ("1.250", 3, "1.250"),
    ("1,250", 0, "“1,250” is ambiguous. Enter 1250 if the separator marks thousands."),
    ("1,250", 2, "“1,250” is ambiguous. Enter 1250 or 1.25."),
    ("1,255", 3, "“1,255” is ambiguous. Enter 1255 or 1.255."),
    ("1.255", 6, "“1.255” is ambiguous. Enter 1255 or 1.2550."),
    *(
        (text, 2, "Enter the amount as a number with at most 2 decimals.")
        for text in ("", "12 50", "1,25,0", "1,250,00", "1e3", "0.125", "--1", "1250,000")
    ),
]


def test_typed_amount_has_one_reading_or_is_rejected(page, books):
    visit(page, books, "health")
    script = """async (cases) => {
        const page = document.querySelector("script[type=module]").src;
        const { readAmount } = await import(page.replace("/page.", "/amount_input."));
        return cases.map(([text, decimals]) => {
            try { return readAmount(text, decimals); } catch (error) { return error.message; }
        });
    }"""
    assert [case[2] for case in AMOUNTS] == page.evaluate(script, list(map(list, AMOUNTS)))


def find(page, amount, first="", last=""):
    for label, text in (("First day", first), ("Last day", last), ("Exact amount", amount)):
        page.get_by_label(label).fill(text)
    page.get_by_role("button", name="Filter").click()
    return page.get_by_role("region", name="Matching entries")


@pytest.mark.parametrize("context_options", [{}, PHONE])
def test_entries_are_filtered_by_booking_date_and_amount(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    for amount, day, memo in (("12.5", 1, "Tea"), ("7", 2, MARKUP), ("12.5", 3, "Cake")):
        paid = books.run(node.transfer(ada, shop, amount, "EUR", date=f"2024-03-0{day}", memo=memo))
    books.run(node.reverse(paid.id, memo="Stale"))
    visit(page, books, f"account/{ada}", token="ada")
    for fields, memos in (
        (["12,50"], ["Stale", "Cake", "Tea"]),
        (["+12.5"], ["Stale"]),
        (["-12.5"], ["Cake", "Tea"]),
        (["", "2024-03-01", "2024-03-02"], [MARKUP, "Tea"]),
        (["12,50", "2024-03-02", "2024-03-03"], ["Cake"]),
    ):
        expect(find(page, *fields).locator(".what a")).to_have_text(memos)
    page.reload()
    expect(page.get_by_role("row", name="Cake Refunded")).to_be_in_viewport()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    find(page, "1,250")
    expect(page.get_by_role("alert")).to_contain_text("ambiguous")
    find(page, "", "2024-03-02", "2024-03-01")
    expect(page.get_by_role("alert")).to_contain_text("ends before it starts")
    page.get_by_role("link", name="Clear").click()
    expect(page.get_by_role("region", name="Latest entries")).to_contain_text("Tea")


def test_search_by_amount_reads_a_bounded_number_of_entries(page, books):
    node, (bank, ada, _) = books.node, books.run(books.open())
    books.run(node.transfer(bank, ada, "7", "EUR", date="2024-03-01"))
    fields = {"source": bank, "target": ada, "amount": "1", "currency": "EUR"}
    books.run(node.transfers([NewTransfer(**fields) for _ in range(2000)]))
    visit(page, books, f"account/{ada}?amount=7")
    expect(page.get_by_text("Found 0 matches among the newest 2,000 entries.")).to_be_visible()
    page.get_by_role("button", name="Search older entries").click()
    expect(page.get_by_text("Found 1 match among 2,003 entries.")).to_be_visible()
    found = find(page, "7", "2024-03-01", "2024-03-31")
    expect(found).to_contain_text("Found 1 match among 1 entry in this period.")


def test_search_finds_other_spellings_and_prefers_the_exact_spelling(page, books):
    bank, name = books.run(books.open())[0], "buyers:saltmarsh-bistro"
    books.run(books.node.open_account(name, currency="EUR"))
    for memo, reference in (("Beans", "ORD-1001"), ("Milk", "INV-7"), ("Flour", "inv_7")):
        terms = {"memo": memo, "reference": reference, "id": f"{memo.lower()}-1"}
        books.run(books.node.transfer(bank, name, "1", "EUR", **terms))
    visit(page, books, "accounts")
    cases = {text: ["Beans"] for text in ("ord-1001", "ORD 1001", "Ord1001", "Beans 1")}
    for text, memos in (cases | {"inv_7": ["Flour"], "Inv 7": ["Milk", "Flour"]}).items():
        search(page, "Saltmarsh Bistro")
        expect(page.get_by_role("heading", level=1)).to_contain_text(name)
        search(page, text)
        expect(page.locator(".transfers .what a")).to_have_text(memos)
    visit(page, books, "transfers")
    page.get_by_role("searchbox", name="Reference").fill("ord 1001")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_contain_text("ORD-1001")


def test_search_for_a_number_reports_what_was_searched(page, books):
    books.run(books.open())
    visit(page, books, "accounts")
    search(page, "100100")
    for text in ("No transfer has", "No account's name", "No block has", "order-100100"):
        expect(page.get_by_role("main")).to_contain_text(text)
    search(page, "2")
    page.get_by_role("link", name="Block 2").click()
    expect(page.get_by_role("link", name="Previous block")).to_be_visible()


@pytest.mark.parametrize("context_options", [PHONE])
def test_the_search_box_finds_amounts_and_memos(page, books):
    bank, ada, shop = books.run(books.open())
    markup = MARKUP.replace("tea", "cocoa")  # other tests share the ledger
    for payee, amount, memo in (
        (ada, "1249.90", "KİRA KASIM"),
        (ada, "1250", markup),
        (ada, "1.25", "Stamp"),
        (shop, "1249.90", "Kira of another customer"),
    ):
        books.run(books.node.transfer(bank, payee, amount, "EUR", memo=memo))
    visit(page, books, "accounts", token="ada")
    rent = ("1249.90", "-1.249,90 €", "EUR 1,249.90", "kira", "kas\u0131m")
    others = {"1,250": ["Stamp", markup], "<I>COCOA": [markup]}
    for text, memos in ({text: ["KİRA KASIM"] for text in rent} | others).items():
        search(page, text)
        expect(page.get_by_role("heading", level=1)).to_contain_text(text)
        expect(page.locator(".transfers .what a")).to_have_text(memos)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    expect(page.get_by_text("No account's name")).to_be_attached()
    expect(page.get_by_text("No account's name")).to_be_hidden()
    search(page, "1249.90 usd")
    expect(page.get_by_text("No transfer has this amount.")).to_be_visible()


def test_the_search_box_reads_a_bounded_part_of_the_chain(page, books, monkeypatch):
    bank, ada, _ = books.run(books.open())
    for memo in ("Needle", *["Hay"] * 25):
        books.run(books.node.transfer(bank, ada, "1", "EUR", memo=memo))
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", 1)
    visit(page, books, "search/needle")
    expect(page.get_by_text("The search is incomplete.")).to_be_visible()
    expect(page.get_by_role("table")).to_have_count(0)
    monkeypatch.undo()
    page.get_by_role("button", name="Search older transfers").click()
    expect(page.locator(".transfers .what a")).to_have_text(["Needle"])


def test_a_part_of_a_name_in_the_account_filter_offers_the_accounts(page, books):
    bank, name = books.run(books.open())[0], "ada-shops:F\u0131r\u0131n"
    books.run(books.node.open_account(name, currency="EUR"))
    for memo in ("Bread", "Cake"):
        books.run(books.node.transfer(bank, name, "3", "EUR", memo=memo))
    visit(page, books, "transfers?under=FIRIN&memo=bread", token="ada")
    expect(page.get_by_text("No account or group is named exactly")).to_be_visible()
    expect(page.get_by_text("No matching transfers")).to_have_count(0)
    page.get_by_role("link", name=name).click()
    expect(page.locator(".transfers .what a")).to_have_text(["Bread"])
    for whole in (name, "ada-shops", "ada-shops:"):
        visit(page, books, f"transfers?under={whole}&memo=soup", token="ada")
        expect(page.get_by_label("Account or group")).to_have_value(whole)
        expect(page.get_by_text("No matching transfers")).to_be_visible()


@pytest.mark.parametrize("context_options", [PHONE])
def test_header_is_small_on_a_phone_but_shows_a_warning(page, books):
    visit(page, books, "accounts")
    expect(page.locator(".verdict-line.good")).to_be_attached()
    assert page.get_by_role("banner").bounding_box()["height"] <= PHONE["viewport"]["height"] / 7
    expect(page.get_by_role("button", name="Sign out")).to_be_in_viewport(ratio=1)
    expect(page.get_by_text("Signed in as admin")).to_be_visible()
    page.route("**/api/v1/**", lambda route: route.abort())
    expect(page.get_by_role("banner").get_by_text("is unreachable")).to_be_visible()


def test_a_user_without_records_links_to_the_account_of_that_name(page, books):
    _, ada, _ = books.run(books.open())
    link = page.get_by_role("link", name="the transfers of the account")
    with page.expect_response("**/accounts?prefix=*"):
        visit(page, books, "user/ada-", token="ada")
    expect(page.get_by_text("This user has no plain records")).to_be_visible()
    expect(link).to_have_count(0)
    for view in ("user", "statement"):
        visit(page, books, f"{view}/{ada}", token="ada")
        link.click()
        expect(page.locator(".entries").first).to_contain_text("100.00")
