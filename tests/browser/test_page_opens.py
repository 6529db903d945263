"""Searching, recording and navigating back in a node's page, in a real browser."""

from playwright.sync_api import expect

from bitnexus import Ledger

MARKUP = '<img src="x" onerror="document.title = 1"> for <b>tea</b> & cake'


def test_the_page_finds_a_user_and_shows_markup_as_text(page, cluster):
    with Ledger(cluster.urls) as ledger:
        ledger.record_transaction(
            user_id="<i>ada</i>", kind="<u>gift</u>", payload={"memo": MARKUP}
        )
    page.goto(cluster.url("node2"))
    page.get_by_role("combobox", name="Search").fill("<i>ada</i>")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_contain_text("<i>ada</i>")
    expect(page.get_by_role("cell", name="<u>gift</u>")).to_be_visible()
    page.get_by_role("row", name=MARKUP).get_by_role("button").click()
    page.get_by_role("link", name="View details and proof").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("Transaction")
    expect(page.get_by_text(MARKUP, exact=True)).to_be_visible()
    assert 0 == page.locator("main :is(img, i, u)").count()


def test_the_search_box_knows_ids_numbers_and_hashes(page, cluster):
    with Ledger(cluster.urls) as ledger:
        payload = {"amount": "76.65", "currency": "CHF"}
        receipt = ledger.record_transaction(user_id="bob", kind="deposit", payload=payload)
    page.goto(cluster.url("node1"))
    block = f"Block {receipt.index:,}"
    for text, title in (
        (receipt.id, "Transaction bob deposited CHF 76.65 on"),
        (receipt.block_hash, block),
    ):
        page.get_by_role("combobox", name="Search").fill(text)
        page.keyboard.press("Enter")
        expect(page.get_by_role("heading", level=1)).to_contain_text(title.split(" ", 1)[1])
        assert page.title()


def test_a_form_records_and_gives_a_receipt(page, cluster):
    """The form creates the id in advance, so a retry after a lost response records once."""
    page.goto(cluster.url("node3") + "/#record")
    for name, text in (("User", "form"), ("Kind", "deposit"), ("Amount", "1.50"), ("Memo", "tea")):
        page.get_by_label(name, exact=True).fill(text)
    expect(page.get_by_text("A record moves no money")).to_be_visible()
    lost = []

    def lose(route):
        lost.append(route.fetch().json())
        route.abort()

    page.route("**/api/v1/ledger/transactions", lose)
    page.get_by_role("button", name="Record", exact=True).click()
    expect(page.get_by_text("It is safe to send it again unchanged")).to_be_visible()
    page.unroute("**/api/v1/ledger/transactions")
    page.get_by_role("button", name="Send again").click()
    expect(page.get_by_role("heading", name="Receipt")).to_be_visible()
    expect(page.locator(".verdict:not(.good)")).to_contain_text("No money moved")
    expect(page.get_by_text(lost[0]["id"])).to_be_visible()
    with Ledger(cluster.urls) as ledger:
        assert [{"amount": "1.50", "memo": "tea"}] == [
            row.payload for row in ledger.transactions("form")
        ]
