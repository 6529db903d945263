"""The search on the explorer's Transfers and Accounts pages."""

import json
from urllib.parse import parse_qs

import pytest
from playwright.sync_api import expect

from bitnexus.node.api.handlers import account_reads
from bitnexus.node.books import read_budget
from tests.browser.books_page import MARKUP, PHONE, books, download, visit
from tests.node.books_stage import pay

__all__ = ["books"]


def search(page, noun="transfers", **fields):
    form = page.get_by_role("form", name=f"Search {noun}")
    for label, text in fields.items():
        form.get_by_label(label.replace("_", " ")).fill(text)
    form.get_by_role("button", name="Search").click()


def results(page):
    return page.get_by_role("region", name="Search results")


@pytest.mark.parametrize("context_options", [{}, PHONE])
def test_a_search_is_part_of_the_address_and_can_be_saved(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    metadata = {"a&b": f"{ada} +1"}
    details = {"metadata": metadata, "memo": f"={MARKUP}", "date": "2024-03-01"}
    paid = books.run(node.transfer(ada, shop, "49.90", "EUR", **details))
    books.run(node.transfer(ada, shop, "49.90", "EUR", memo="Other"))
    refund = books.run(node.reverse(paid.id, memo="Refund"))
    visit(page, books, "transfers", token="ada")
    page.get_by_text("Search by metadata").click()
    search(
        page, Metadata_key="a&b", Metadata_value=f"{ada} +1", Minimum_amount="49,90", Currency="eur"
    )
    memos = results(page).locator("td.what a")
    expect(memos).to_have_text(["Refund", f"={MARKUP}"])
    assert {
        "metadata.a&b": [f"{ada} +1"],
        "min_amount": ["49.90"],
        "currency": ["EUR"],
    } == parse_qs(page.url.partition("?")[2])
    page.reload()
    expect(results(page)).to_contain_text("2 matching transfers. The search is complete.")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    name, rows = download(page, "Download CSV")
    assert "transfers.csv" == name
    assert {
        (refund.id, ada, "49.90", "Refund"),
        (refund.id, shop, "-49.90", "Refund"),
        (paid.id, ada, "-49.90", f"'={MARKUP}"),
        (paid.id, shop, "49.90", f"'={MARKUP}"),
    } == {(row["transfer"], row["account"], row["amount"], row["memo"]) for row in rows}
    assert metadata == json.loads(rows[-1]["metadata"])
    search(page, Last_day="2024-03-01", Memo_contains="TEA", Account_or_group=ada)
    expect(memos).to_have_text([f"={MARKUP}"])
    page.go_back()
    expect(memos).to_have_count(2)
    page.get_by_role("link", name="Declined").click()
    expect(results(page)).to_contain_text("No matching transfers. The search is complete.")


def test_an_invalid_search_shows_no_transfers(page, books):
    books.run(books.open())
    for query, message in (
        ("metadata.invoice=", "Enter a value for each metadata key"),
        ("min_amount=2&max_amount=1", "is less than"),
        ("under=ada&outcome=declined", "Clear the field “Account or group”"),
    ):
        visit(page, books, f"transfers?{query}")
        expect(page.get_by_role("alert")).to_contain_text(message)
        expect(page.get_by_role("table")).to_have_count(0)
    search(page, Minimum_amount="1,250")
    expect(page.get_by_role("alert").first).to_contain_text("is ambiguous")


def test_a_long_scan_can_be_stopped_and_continued_and_saves_all_results(page, books, monkeypatch):
    _, ada, shop = books.run(books.open("1000"))
    for count in (130, 1, 1, 1):
        batch = [pay(ada, shop, "1", memo="needle")] * count
        books.run(books.post("transfers/batch", {"transfers": batch}))
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", 1)
    held = []
    page.route("**/activity?*after=*", lambda route: held.append(route))  # noqa: PLW0108 - Playwright sets an attribute
    with page.expect_request("**/activity?*after=*"):
        visit(page, books, "transfers?memo=needle")
    status, newest = results(page).get_by_role("status"), books.node.applied_index
    progress = f"1 matching transfer in the newest 0 of {newest} blocks."
    expect(status).to_have_text(f"Searching… {progress}")
    page.get_by_role("button", name="Stop").click()
    expect(status).to_have_text(progress)
    monkeypatch.undo()
    with page.expect_response("**/activity?*after=*"):
        held[0].continue_()
    name, rows = download(page, "found so far")
    assert ("transfers-partial.csv", 2, 1) == (name, len(rows), len(held))
    page.unroute("**/activity?*after=*")
    page.get_by_role("button", name="Continue the search").click()
    expect(status).to_have_text(f"51 matching transfers in the newest 3 of {newest} blocks.")
    name, rows = download(page, "Download all as CSV")
    assert ("transfers.csv", 266, 133) == (name, len(rows), len({row["transfer"] for row in rows}))
    page.get_by_role("button", name="Show more").click()
    expect(results(page).locator("td.what")).to_have_count(101)


def test_a_reference_lists_the_return_of_a_payout(page, books):
    node, (bank, ada, _) = books.node, books.run(books.open())
    hold = books.run(node.transfer(ada, bank, "60", "EUR", hold_s=600, reference=ada, memo="Sent"))
    paid = books.run(node.capture(hold.id, reference="bank-7731", memo="Paid"))
    books.run(node.reverse(paid.id, memo="Returned"))
    visit(page, books, f"transfers?reference={ada}", token="ada")
    expect(page.locator("td.what a")).to_have_text(["Sent", "Paid", "Returned"])
    page.get_by_role("link", name="Sent").click()
    expect(page.get_by_role("region", name="Postings")).to_contain_text("60.00 held")


@pytest.mark.parametrize("context_options", [PHONE])
def test_a_controller_finds_overdrawn_customers(page, books, monkeypatch):
    node, (bank, ada, _) = books.node, books.run(books.open())
    monkeypatch.setattr(account_reads, "_MAX_CHECKED_STATES", 1)  # results in empty pages
    names = [f"{ada}:{name}" for name in "abc"]
    for name, tier in zip(names, (MARKUP, "basic", MARKUP), strict=True):
        terms = {"currency": "EUR", "decimals": 8, "floor": None, "metadata": {"tier": tier}}
        books.run(node.open_account(name, **terms))
    books.run(node.transfer(names[1], names[0], "0.00000001", "EUR"))
    books.run(node.transfer(names[2], bank, "12.50", "EUR"))
    visit(page, books, "accounts")
    page.get_by_role("link", name="Negative balance").click()
    found = page.locator("td.what a")
    expect(found.first).to_be_visible()
    page.get_by_label("Filter accounts").fill(f"{ada}:")
    expect(found).to_have_text(names[1:])
    page.get_by_text("Search by balance").click()
    search(page, "accounts", Metadata_key="tier", Metadata_value=MARKUP)
    expect(found).to_have_text(names[2:])
    search(page, "accounts", Minimum_balance="-12,49")
    expect(found).to_have_text(names[:1])
    page.reload()
    expect(found).to_have_text(names[:1])
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    for bound, text in [
        ("0", "No account matches"),
        ("1,250", "ambiguous"),
        ("-13", "is less than"),
    ]:
        search(page, "accounts", Maximum_balance=bound)
        expect(page.get_by_role("main")).to_contain_text(text)
