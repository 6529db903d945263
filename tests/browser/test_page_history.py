"""Long lists in a real browser are paginated, and show each row once even after double clicks."""

from collections import Counter

import httpx
import pytest
from playwright.sync_api import expect

from bitnexus import Ledger

PAGE_ROWS = 50


def record(cluster, user, count):
    """Record numbered transactions in one request, and return their receipts."""
    rows = [
        {"user_id": user, "kind": "count", "payload": {"memo": f"row {number}"}}
        for number in range(count)
    ]
    url = f"{cluster.url('node1')}/api/v1/ledger/transactions"
    answer = httpx.post(url, json={"transactions": rows}, timeout=60, trust_env=False)
    assert 201 == answer.status_code
    return list(answer.json()["receipts"])


def memos(page):
    return page.locator(".statement .memo").all_inner_texts()


def test_double_clicks_turn_one_page_each(page, cluster):
    """No row is repeated or skipped, page URLs are stable, and Back restores the position."""
    record(cluster, "long", 3 * PAGE_ROWS + 7)
    page.goto(cluster.url("node1") + "/#user/long")
    seen = []
    addresses = []
    for turn in range(4):
        last = 3 * PAGE_ROWS + 6 - turn * PAGE_ROWS
        expect(page.locator(".statement .memo").first).to_have_text(f"row {last}")
        seen += memos(page)
        addresses.append(page.url)
        older = page.get_by_role("link", name="Older")
        if turn < 3:
            older.dblclick()
    expect(older).to_have_count(0)
    assert [f"row {number}" for number in reversed(range(3 * PAGE_ROWS + 7))] == seen

    page.go_back()
    expect(page.locator(".statement .memo").first).to_have_text(f"row {PAGE_ROWS + 6}")
    page.evaluate("scrollTo(0, 600)")
    page.evaluate("location.hash = '#chain'")  # a click on a link would scroll to it first
    expect(page.get_by_role("heading", name="Signed head")).to_be_visible()
    page.go_back()
    expect(page.locator(".statement .memo").first).to_have_text(f"row {PAGE_ROWS + 6}")
    expect(page.get_by_text("No totals")).to_be_visible()
    page.wait_for_function("() => scrollY === 600")
    page.goto("about:blank")
    page.goto(addresses[1])
    expect(page.locator(".statement .memo").first).to_have_text(f"row {2 * PAGE_ROWS + 6}")


def test_a_slow_double_click_turns_one_page(page, cluster):
    """The response arrives between the clicks, so the second click hits the new page's link."""
    last = max(int(str(one["index"])) for one in record(cluster, "slow", 3))
    page.goto(cluster.url("node1") + f"/#block/{last}")
    page.get_by_role("link", name="Previous block").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(f"Block{last - 1:,}")
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    assert f"#block/{last - 1}" == page.evaluate("location.hash")


def test_a_block_of_2000_is_shown_in_pages(page, cluster):
    receipts = record(cluster, "many", 2000)
    sizes = Counter(one["index"] for one in receipts)
    ((index, size),) = sizes.most_common(1)
    page.goto(cluster.url("node1") + f"/#block/{index}")
    expect(page.get_by_text(f"1 to {PAGE_ROWS} of {size:,}")).to_be_visible()
    assert PAGE_ROWS == len(memos(page))
    page.get_by_role("link", name="Next page").click()
    expect(page.get_by_text(f"{PAGE_ROWS + 1} to {2 * PAGE_ROWS} of")).to_be_visible()
    assert PAGE_ROWS == len(memos(page))


@pytest.mark.parametrize("text", ["wire fee", "wire+fee"])
def test_search_and_kind_filter_accept_spaces_and_plus_signs(page, cluster, text):
    with Ledger(cluster.urls) as ledger:
        ledger.record_transaction(user_id=f"{text} payer", kind="other", payload={"memo": "no"})
        ledger.record_transaction(user_id=f"{text} payer", kind=text, payload={"memo": "yes"})
    page.goto(cluster.url("node1"))
    with page.expect_response("**/api/v1/ledger/users?*") as response:
        page.get_by_role("combobox", name="Search").fill(text)
    assert [f"{text} payer"] == [user["user_id"] for user in response.value.json()["users"]]
    page.get_by_role("option", name=f"{text} payer").click()
    page.get_by_label("Kind").fill(text)
    for _ in range(2):  # each poll renders the page again, which must not erase the typed text
        with page.expect_response("**/api/v1/cluster*"):
            pass
    page.keyboard.press("Enter")
    expect(page.locator(".statement .memo")).to_have_text(["yes"])
    page.get_by_role("button", name="Show all").click()
    expect(page.get_by_label("Kind")).to_have_value("")


@pytest.mark.parametrize("context_options", [{"timezone_id": "America/New_York"}])
def test_typed_period_selects_imported_rows_by_their_dates(page, cluster):
    with Ledger(cluster.urls) as ledger:
        for date in ("2025-12-31", "2025-11-30", "2025-12-01", "2026-01-01"):
            payload = {"date": date, "memo": date, "amount": "0.10", "currency": "EUR"}
            ledger.record_transaction(user_id="imported", kind="bank", payload=payload)
    page.goto(cluster.url("node1") + "/#user/imported")
    page.get_by_role("combobox", name="By", exact=True).select_option("Booking date")
    for name, keys in (("From", "12012025"), ("To", "12312025")):
        page.get_by_label(name, exact=True).focus()
        page.keyboard.type(keys)
    assert page.url.endswith("#user/imported")
    page.keyboard.press("Enter")
    expect(page.locator(".statement .when")).to_have_text(["31 Dec 2025", "1 Dec 2025"])
    expect(page.get_by_role("region", name="Totals")).to_contain_text("EUR 0.20")
    page.get_by_role("link", name="Print").click()
    period = "1 December 2025 to 31 December 2025, by booking date. Time zone: UTC."
    expect(page.get_by_text(period)).to_be_visible()
    assert ["2025-12-31", "2025-12-01"] == memos(page)


@pytest.mark.parametrize("context_options", [{"timezone_id": "Pacific/Auckland"}])
def test_day_is_in_the_stated_time_zone(page, cluster):
    """On 6 September 2026, the clocks in Santiago skip midnight."""
    for zone, first, last in (
        ("", "2026-09-06T00:00:00.000Z", "2026-09-06T23:59:59.999999Z"),
        ("&tz=Asia/Kolkata", "2026-09-05T18:30:00.000Z", "2026-09-06T18:29:59.999999Z"),
        ("&tz=America/Santiago", "2026-09-06T04:00:00.000Z", "2026-09-07T02:59:59.999999Z"),
    ):
        with page.expect_request("**/ledger/transactions/ada?*") as request:
            page.goto(f"{cluster.url('node1')}/#user/ada?from=2026-09-06&to=2026-09-06{zone}")
        query = httpx.URL(request.value.url).params
        assert (first, last) == (query["from"], query["to"])
    page.goto(cluster.url("node1") + "/#user/ada?tz=Mars")
    expect(page.get_by_role("alert")).to_contain_text('"Mars" is not a time zone')
