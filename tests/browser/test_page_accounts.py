"""The explorer's views of accounts and transfers, on a real cluster that requires tokens."""

import os
import re
import subprocess
import sys
from uuid import UUID

import pytest
from playwright.sync_api import expect

from bitnexus.consensus.block import transaction_id
from bitnexus.node.protocol.input.operations import simple_postings, transfer_operation
from tests.browser.books_page import MARKUP, PHONE, books, search, url_of, verify, visit
from tests.browser.proof_cases import encode
from tests.storage.bank import ANN, BEN, EVE, signed
from tests.support.own_cluster import verify_decision

__all__ = ["books"]


def type_in(page, label, first, second):
    """Fill two consecutive fields and submit their form, using only the keyboard."""
    page.get_by_label(label, exact=True).focus()
    for text, key in ((first, "Tab"), (second, "Enter")):
        page.keyboard.type(text)
        page.keyboard.press(key)


def falsify(page, pattern, change):
    def lie(route):
        body = route.fetch().json()
        change(body)
        route.fulfill(json=body)

    page.route(pattern, lie)
    page.reload()


def test_overview_and_tree_sum_exactly(page, books):
    node, large = books.node, "9007199254740993.000000000000000001"
    for name in ("mint", "gold:vault:a", "gold:vault:b", f"gold:{MARKUP}"):
        books.run(node.open_account(name, currency="GOLD", decimals=18, floor=None))
    visit(page, books, "overview")
    expect(page.get_by_role("region", name="Totals")).to_contain_text("GOLD")
    for name in ("gold:vault:a", "gold:vault:b"):
        books.run(node.transfer("mint", name, large, "GOLD", memo=MARKUP))
    books.run(books.post("transfers", {"from": "x", "to": "y", "amount": "1", "currency": "EUR"}))
    total = "18,014,398,509,481,986.000000000000000002"
    expect(page.get_by_role("region", name="Totals")).to_contain_text(total)
    expect(page.get_by_role("region", name="Latest transfers")).to_contain_text(MARKUP)
    expect(page.get_by_role("region", name="Latest declines")).to_contain_text("Unknown account")
    page.get_by_role("link", name="All accounts").click()
    expect(page.get_by_role("row", name="vault 2 accounts")).to_contain_text(total)
    page.get_by_role("button", name="vault").click()
    expect(page.get_by_title("gold:vault:a")).to_have_count(0)
    page.get_by_label("Filter accounts").fill("TEA")
    expect(page.locator("main tbody a")).to_have_text([f"gold:{MARKUP}"])
    page.locator("main tbody a").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(MARKUP)
    assert 0 == page.locator("main :is(img, i)").count()


def test_hold_capture_and_reversal_link_to_each_other(page, books):
    _, ada, shop = books.run(books.open())
    details = {"reference": "4711", "id": "stay/4"}
    hold = books.run(books.node.transfer(ada, shop, "30", "EUR", hold_s=600, **details))
    visit(page, books, "health", token="ada")
    search(page, ada)
    expect(page.get_by_role("region", name="Open holds")).to_contain_text("30.00 EUR")
    search(page, "4711")
    expect(page.get_by_role("heading", level=1)).to_contain_text("4711")
    page.get_by_role("link", name="Hold", exact=True).click()
    expect(page.get_by_text("reserved but has not moved")).to_be_visible()
    verify(page)
    expect(page.get_by_text("valid: this request was recorded as held")).to_be_visible()
    capture = books.run(books.node.capture(hold.id, amount="20"))
    books.run(books.node.reverse(capture.id))
    page.get_by_role("region", name="History").get_by_role("link", name="Capture").click()
    expect(page.get_by_role("row", name=ada)).to_contain_text("80.00 EUR")
    expect(page.get_by_role("row", name=shop).get_by_role("cell").last).to_have_text("\u2013")
    expect(page.locator("dd > div", has_text=f"10.00 EUR in {ada}")).to_have_css("display", "block")
    page.get_by_role("region", name="History").get_by_role("link", name="Refund").click()
    expect(page.get_by_role("link", name=capture.id)).to_be_visible()
    page.get_by_role("button", name="Verify proof").click()
    expect(page.get_by_text("valid: this request was recorded as posted")).to_be_visible()
    search(page, "stay/4")
    expect(page.get_by_text("This hold was captured")).to_be_visible()
    falsify(page, "**/transfers/*", lambda body: body["postings"][1].update(amount="31.00"))
    page.get_by_role("button", name="Verify proof").click()
    expect(page.get_by_text("The proof is invalid")).to_be_visible()
    page.evaluate("(name) => location.hash = `#account/${name}`", shop)
    expect(page.get_by_role("heading", level=1)).to_have_text("No access")


@pytest.mark.parametrize("token", ["admin", "shop"])
def test_downloaded_proof_discloses_the_balance_that_the_page_names(page, books, token):
    _, ada, shop = books.run(books.open())
    hold = books.run(books.node.transfer(postings=[(shop, 5, "EUR"), (ada, -5, "EUR")], hold_s=600))
    visit(page, books, f"transfer/{books.run(books.node.capture(hold.id)).id}", token)
    page.get_by_text("Verify offline").click()
    for label, account in {shop: shop, "No account": None}.items():
        page.get_by_label("Disclose the balance of").select_option(label=label)
        expect(page.get_by_text("This proof discloses")).to_have_count(0)
        with page.expect_download() as saved:
            page.get_by_role("button", name="Download proof").click()
        assert account == verify_decision(saved.value.path().read_bytes()).discloses
        verify(page)
        expect(page.get_by_text("valid: this request was recorded as posted")).to_be_visible()
        text = f"the balance of {account}" if account else "no account's balance"
        expect(page.get_by_text(f"This proof discloses {text}.")).to_have_count(2)


def test_postings_are_shown_net_and_text_is_escaped(page, books):
    _, ada, shop = books.run(books.open())
    name, escaped = f"{ada}\nshop\u202e", rf"{ada}\nshop\u202e"
    books.run(books.node.open_account(name, currency="EUR"))
    amounts = [(ada, "-1000"), (shop, "1000"), (ada, "999.99"), (name, "0.01"), (shop, "-1000")]
    texts = {"memo": name, "reference": name, "metadata": {name: [name]}}
    paid = books.run(books.node.transfer(postings=[(*one, "EUR") for one in amounts], **texts))
    visit(page, books, f"transfer/{paid.id}")
    expect(page.get_by_role("heading", level=1)).to_have_text("Transfer0.01 EUR")
    rows = page.locator(".postings tbody tr")
    expect(rows).to_contain_text([f"{ada}0.01 EUR", f"{shop}0.00 EUR", f"{escaped}0.01 EUR"])
    verify(page)
    expect(page.get_by_text("valid: this request was recorded as posted")).to_be_visible()
    assert "\u202e" not in page.locator("main").text_content()
    for change in ({"date": "2020-01-01"}, {"metadata": 1}, {"index": 1}):
        falsify(page, "**/transfers/*", lambda body, change=change: body.update(change))
        page.get_by_role("button", name="Verify proof").click()
        expect(page.get_by_text("The proof is invalid")).to_be_visible()
    rows.last.get_by_role("link").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(escaped)
    expect(page.get_by_role("region", name="Latest entries")).to_contain_text(escaped)
    assert "\u202e" not in page.locator("main").text_content() + page.title()


def test_a_follow_up_shows_the_texts_of_its_hold(page, books, monkeypatch):
    monkeypatch.setattr("bitnexus.node.books.read_budget.SEARCHED_BYTES", 1)
    bank, ada, shop = books.run(books.open())
    for _ in range(3):  # each fills a page of the search, and is outside the shop's scope
        books.run(books.node.transfer(bank, ada, "1", "EUR", reference="order-9"))
    details = {"hold_s": 600, "memo": "Tea", "reference": "order-9"}
    hold = books.run(books.node.transfer(ada, shop, "30", "EUR", **details))
    void = books.run(books.node.void(hold.id))
    visit(page, books, "transfers?reference=order-9", token="shop")
    expect(page.locator(".transfers .what")).to_have_text(["Tea Holdorder-9", "Tea Releaseorder-9"])
    page.get_by_role("link", name="Tea").last.click()
    expect(page.get_by_text(f"30.00 EUR in {ada}")).to_be_visible()
    verify(page)
    expect(page.get_by_text("valid: this request was recorded as voided")).to_be_visible()
    other = page.context.new_page()
    visit(other, books, f"block/{void.index}")
    expect(other.locator(".transfers .what")).to_have_text(["Tea Releaseorder-9"])


def test_statement_of_a_future_period_proves_only_the_balance(page, books):
    _, ada, _ = books.run(books.open())
    visit(page, books, f"account-statement/{ada}?by=time&from=2998-01-01&to=2999-01-01")
    page.get_by_role("button", name="Verify statement").click()
    verify(page)
    expect(page.get_by_text("the proof does not cover the period")).to_be_visible()


def test_balance_is_charted_by_booking_date_and_verified(page, books):
    bank, ada, _ = books.run(books.open(deposit=None))
    for date, amount in (("2025-03-03", "5"), ("2025-03-01", "7")):
        books.run(books.node.transfer(bank, ada, amount, "EUR", date=date))
    visit(page, books, f"account/{ada}")
    page.get_by_role("img", name="Closing balance by booking date").press("ArrowLeft")
    expect(page.locator("figcaption")).to_have_text("1 Mar 2025: 7.00 EUR")
    page.get_by_role("button", name="Verify balance").click()
    verify(page)
    expect(page.get_by_text("valid: the balance was 12.00 EUR")).to_be_visible()
    falsify(page, f"**/accounts/{ada}?*", lambda body: body.update(balance="13.00"))
    page.get_by_role("button", name="Verify balance").click()
    expect(page.get_by_text("The proof is invalid")).to_be_visible()


def test_signers_and_keys_are_shown_and_verified(page, books):
    node, (_, ada, _) = books.node, books.run(books.open())
    books.run(node.open_account("vault", currency="EUR", floor=None, keys=[ANN, BEN], threshold=2))

    def record(raw, *keys):
        books.run(node.submit([signed(node.cluster_id, raw, *keys)], timeout_s=30))
        return UUID(bytes=transaction_id(raw))

    postings = simple_postings("vault", ada, "5", "EUR")
    declined = record(transfer_operation(postings, operation_id="one"), ANN)
    paid = record(transfer_operation(postings, operation_id="both"), ANN, BEN)
    note = record(encode({"n": 1}), BEN)
    visit(page, books, f"transfer/{declined}")
    expect(page.get_by_text("did not have enough signatures")).to_be_visible()
    page.locator(".note").get_by_role("link", name="vault").click()
    expect(page.get_by_role("region", name="Keys")).to_contain_text("2 of these 2 keys")
    page.get_by_role("button", name="Verify balance").click()
    verify(page)
    expect(page.get_by_text("The proof is valid")).to_be_visible()
    for address, button, pattern, field in (
        (f"transfer/{paid}", "Verify proof", "**/transfers/*", "signers"),
        (f"transaction/{note}", "Verify proof", "**/transactions-by-id/*", "signers"),
        ("account/vault", "Verify balance", "**/accounts/vault?*", "keys"),
    ):
        visit(page, books, address)
        page.reload()
        expect(page.get_by_text(BEN)).to_be_visible()
        page.get_by_role("button", name=button).click()
        expect(page.get_by_text("The proof is valid")).to_be_visible()
        falsify(page, pattern, lambda body, field=field: body.update({field: [ANN, EVE]}))
        page.get_by_role("button", name=button).click()
        expect(page.get_by_text("The proof is invalid")).to_be_visible()
    visit(page, books, "new-transfer?from=vault&currency=EUR")
    expect(page.get_by_text("vault requires 2 signatures for a debit")).to_be_visible()
    expect(page.get_by_role("button", name="Review")).to_be_disabled()
    page.get_by_label("From", exact=True).fill(ada)
    expect(page.get_by_role("button", name="Review")).to_be_enabled()


def test_enter_only_previews_a_transfer(page, books):
    bank, ada, _ = books.run(books.open())
    visit(page, books, f"new-transfer?from={bank}&currency=EUR", token="pay")
    page.get_by_label("Memo").fill(MARKUP)
    type_in(page, "To", ada, "450000")
    expect(page.get_by_role("button", name="Transfer 450,000.00 EUR")).to_be_enabled()
    for text in ("New balance 450,100.00", MARKUP):
        expect(page.get_by_role("dialog")).to_contain_text(text)
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_be_hidden()
    page.get_by_label("Amount").fill("45")
    page.get_by_label("Hold the money").select_option("For 1 day")
    page.get_by_role("button", name="Review").click()
    expect(page.get_by_role("dialog")).to_contain_text(f"on hold for {ada}")
    page.get_by_role("button", name="Hold 45.00 EUR").click()
    expect(page.get_by_text("Recorded with the id")).to_be_visible()
    account = books.run(books.node.account(bank))
    assert (-100, 45) == (account.balance, account.held)


def test_a_bank_account_shows_debits_and_explains_its_sign(page, books):
    bank, ada, _ = books.run(books.open())
    for address, text in (
        (f"account/{bank}", "Debit balance"),
        (f"account-statement/{bank}", "Debits\u2212100.00 EURCredits0.00 EUR"),
        ("month-end?to=2999-12-31", "DebitsCredits"),
    ):
        visit(page, books, address)
        expect(page.get_by_role("main")).to_contain_text(text)
        expect(page.get_by_text("money at the bank")).to_be_visible()
    visit(page, books, f"account/{ada}")
    expect(page.get_by_role("heading", name="Balance", exact=True)).to_be_visible()
    expect(page.get_by_text("money at the bank")).to_be_hidden()


def confirm_after_a_withdrawal(page, books, ada, shop):
    """Confirm a transfer of all 100.00 after another client has spent 1.00."""
    button = page.get_by_role("button", name="Transfer 100.00 EUR")
    expect(button).to_be_enabled()
    books.run(books.node.transfer(ada, shop, "1", "EUR"))
    button.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("Declined: insufficient funds")


def test_forms_record_once_and_work_with_the_keyboard(page, books):
    _, ada, shop = books.run(books.open())
    visit(page, books, "open-account")
    type_in(page, "Name", "typed", "eur")
    expect(page.get_by_role("heading", level=1)).to_have_text("Accounttyped")
    visit(page, books, f"new-transfer?from={ada}&currency=EUR")
    expect(page.get_by_text("100.00 EUR available")).to_be_visible()
    type_in(page, "To", "typed", "100")
    confirm_after_a_withdrawal(page, books, ada, shop)
    page.get_by_label("Amount").fill("99")  # A second dry run would decline this amount.
    page.get_by_role("button", name="Start a new attempt").press("Enter")

    def lose(route):
        route.fetch()
        route.abort()

    page.route("**/ledger/transfers", lose)
    page.get_by_role("button", name="Review").click()
    page.get_by_role("button", name="Transfer 99.00 EUR").dblclick()
    expect(page.get_by_text("It is safe to send it again")).to_be_visible()
    page.unroute_all(behavior="wait")
    page.reload()
    page.get_by_role("button", name="Send again").dblclick()
    expect(page).to_have_url(re.compile("#transfer/"))
    assert "99.00" == str(books.run(books.node.account("typed")).balance)


def test_form_that_is_opened_after_a_decline_starts_a_new_attempt(page, books):
    _, ada, shop = books.run(books.open())
    visit(page, books, f"new-transfer?from={ada}&currency=EUR")
    expect(page.get_by_text("100.00 EUR available")).to_be_visible()
    type_in(page, "To", shop, "100")
    confirm_after_a_withdrawal(page, books, ada, shop)
    page.reload()
    expect(page.get_by_text("99.00 EUR available")).to_be_visible()
    page.get_by_role("button", name="Review").click()
    expect(page.get_by_role("dialog")).to_contain_text("This would be declined")
    expect(page.get_by_role("button", name="Transfer 100.00 EUR")).to_be_disabled()
    page.get_by_role("button", name="Cancel").click()
    page.get_by_label("Amount").fill("10")
    page.keyboard.press("Enter")
    page.get_by_role("button", name="Transfer 10.00 EUR").click()
    expect(page).to_have_url(re.compile("#transfer/"))
    assert "11.00" == str(books.run(books.node.account(shop)).balance)


def test_form_refuses_a_thousands_separator_and_reports_an_error_once(page, books):
    _, ada, shop = books.run(books.open())
    visit(page, books, f"new-transfer?from={ada}&currency=EUR", token="ada")
    expect(page.get_by_text("100.00 EUR available")).to_be_visible()
    type_in(page, "To", shop, "1.250")
    expect(page.get_by_role("alert")).to_have_text("“1.250” is ambiguous. Enter 1250 or 1.25.")
    page.get_by_label("Amount").fill("-1")
    page.get_by_role("button", name="Review").click()
    expect(page.get_by_role("alert")).to_have_text(re.compile(r"^\s*Amount: "))
    page.get_by_role("button", name="Cancel").click()
    page.get_by_label("Amount").fill("12,50")
    page.keyboard.press("Enter")
    page.get_by_role("button", name="Transfer 12.50 EUR").click()
    expect(page).to_have_url(re.compile("#transfer/"))
    assert "12.50" == str(books.run(books.node.account(shop)).balance)


@pytest.mark.parametrize("context_options", [PHONE])
def test_pages_fit_a_phone(page, books):
    bank, ada, _ = books.run(books.open())
    name = "long" * 50
    books.run(books.node.open_account(name, currency="EUR"))
    paid = books.run(books.node.transfer(bank, name, "9" * 12, "EUR", memo=name, reference=name))
    books.run(books.node.transfer(ada, name, "1", "EUR", hold_s=600))
    for address, last in (
        ("overview", ".transfers"),
        ("accounts", ".tree"),
        (f"account/{ada}", "[aria-label='Open holds'] table"),
        (f"transfer/{paid.id}", ".postings"),
        (f"block/{paid.index}", ".transfers"),
        ("new-transfer", "form.record"),
    ):
        visit(page, books, address)
        expect(page.locator(last)).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), address


@pytest.fixture(scope="module")
def march(books):
    """An account with a backdated transfer, a hold, a reversal and a change of its floor."""
    node, (bank, ada, shop) = books.node, books.run(books.open(deposit=None))
    for date, amount in (("2025-03-31", "40"), ("2025-02-28", "100"), ("2025-04-01", "1")):
        books.run(node.transfer(bank, ada, amount, "EUR", date=date, memo="=1+1"))
    paid = books.run(node.transfer(ada, shop, "9", "EUR", date="2025-03-01", memo=MARKUP))
    books.run(node.transfer(ada, shop, "5", "EUR", date="2025-03-02", hold_s=600, reference="+1"))
    books.run(node.update_account(ada, floor="1"))
    books.run(node.reverse(paid.id, date="2025-04-02"))
    return ada


@pytest.mark.parametrize(
    "context_options", [{"timezone_id": "America/New_York"}, {"timezone_id": "Asia/Tokyo"}]
)
def test_statement_is_the_same_in_every_browser_time_zone(page, books, march):
    visit(page, books, f"account-statement/{march}?from=2025-03-01&to=2025-03-31")
    period = "1 March 2025 to 31 March 2025, by booking date. Time zone: UTC."
    expect(page.get_by_text(period)).to_be_visible()
    expect(page.locator(".paper tbody tr")).to_have_text(
        [
            re.compile(pattern)
            for pattern in (
                r"^Opening balance100\.00$",
                rf"^1 Mar 2025{re.escape(MARKUP)}\s*Refunded.*\u22129\.0091\.00$",
                r"^2 Mar 2025Hold\s*Held.*5\.00 held91\.00$",
                r"^31 Mar 2025=1\+1.*\+40\.00131\.00$",
                r"^Closing balance131\.00$",
            )
        ]
    )
    page.emulate_media(media="print")
    expect(page.get_by_role("button")).to_have_count(0)
    expect(page.get_by_text(period)).to_be_visible()


@pytest.mark.parametrize(("by", "zone"), [("date", "America/New_York"), ("time", "Asia/Tokyo")])
def test_page_and_command_write_the_same_csv(page, books, march, tmp_path, by, zone):
    page.route("**/statement?*", lambda route: route.continue_(url=two_per_page(route.request.url)))
    visit(page, books, f"account-statement/{march}?from=2025-03-01&by={by}&tz={zone}")
    expect(page.get_by_text("Balance carried forward")).to_be_visible()
    with page.expect_download() as download:
        page.get_by_role("button", name="Download CSV").click()
    command = (sys.executable, "-m", "bitnexus.cluster", "statement", march, "--format", "csv")
    options = ("--from", "2025-03-01", "--by", by, "--time-zone", zone)
    access = {"BITNEXUS_NODES": url_of(books).rstrip("/"), "BITNEXUS_TOKEN": books.tokens["ada"]}
    written = subprocess.check_output([*command, *options], env=os.environ | access)
    assert b"'=1+1" in written
    assert written == download.value.path().read_bytes()


def two_per_page(url):
    return url.replace("limit=1000", "limit=2")


def test_statement_proof_detects_a_changed_or_missing_row(page, books, march):
    address = f"account-statement/{march}?by=time&from=2025-01-01&to=2999-01-01&tz=Asia/Tokyo"
    visit(page, books, address, token="ada")
    page.get_by_role("button", name="Verify statement").click()
    verify(page)
    expect(page.get_by_text("valid: no entry is missing or changed")).to_be_visible()
    for change in (
        lambda body: body["rows"].pop(),
        lambda body: body["rows"][1].update(amount="99.00"),
    ):
        falsify(page, "**/statement?*", change)
        page.get_by_role("button", name="Verify statement").click()
        expect(page.get_by_text("The proof is invalid")).to_be_visible()


def test_statement_by_booking_date_is_verified_with_its_lock(page, books, march):
    address = f"account-statement/{march}?from=2025-03-01&to=2025-03-31"
    books.run(books.node.lock_period("2025-03-31"))
    visit(page, books, address, token="ada")
    expect(page.get_by_text("Closing balance").first).to_be_visible()
    books.run(books.node.lock_period(None))
    page.get_by_role("button", name="Verify statement").click()
    verify(page)
    expect(page.get_by_text("in the chain. Attested by 1 of")).to_be_visible()
    expect(page.get_by_text("locked it. It can change only if")).to_be_visible()
    falsify(page, "**/statement?*", lambda body: body["rows"][0].update(date="2025-03-02"))
    page.get_by_role("button", name="Verify statement").click()
    expect(page.get_by_text("The proof differs from this page")).to_be_visible()


def test_statement_proof_binds_or_marks_each_value_of_a_row(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    holds = [
        books.run(node.transfer(ada, shop, "9", "EUR", date=date, hold_s=600, memo=memo))
        for date, memo in (("2025-04-30", "April"), ("2025-05-20", "May"))
    ]
    for hold in holds:
        books.run(node.void(hold.id, date="2025-05-10"))
    visit(page, books, f"account-statement/{ada}?from=2025-05-01&to=2025-05-31")
    amounts = page.locator(".paper tbody tr:not(.carried) .amount")
    expect(amounts).to_have_text(["9.00 released", "", ""])  # May's release precedes its hold
    page.get_by_role("button", name="Verify statement").click()
    verify(page)
    expect(page.get_by_text("or the values that are marked")).to_be_visible()
    expect(page.locator(".unproved")).to_have_text(["April Release"])
    for lie in (
        {"kind": "capture"},
        {"memo": "June"},
        {"counterparties": [shop]},
        {"held": "5.00"},
    ):
        falsify(page, "**/statement?*", lambda body, lie=lie: body["rows"][1].update(lie))
        page.get_by_role("button", name="Verify statement").click()
        expect(page.get_by_role("status").filter(has_text="The proof is")).to_contain_text(
            "invalid"
        )


@pytest.mark.thorough
def test_statement_marks_the_values_of_a_withheld_operation(page, books):
    bank, ada, shop = books.run(books.open(deposit=None))
    books.run(books.node.transfer(bank, ada, "9", "EUR", memo="Tea", reference=shop))

    def withhold(body):
        body["blocks"][-1]["entries"][-1]["operation"] = None

    visit(page, books, f"account-statement/{ada}?by=time")
    falsify(page, "**/proof?*", withhold)
    page.get_by_role("button", name="Verify statement").click()
    verify(page)
    expect(page.locator(".unproved")).to_have_text(["Tea", bank, shop])


def test_the_reported_id_is_unavailable_until_the_node_has_reported_it(page, books):
    _, ada, shop = books.run(books.open())
    paid = books.run(books.node.transfer(ada, shop, "7", "EUR"))
    page.route("**/api/v1/cluster*", lambda route: route.abort())
    visit(page, books, f"transfer/{paid.id}")
    button = page.get_by_role("button", name="Use the id reported by this node")
    assert button.is_disabled()
    page.unroute_all()
    verify(page)
    expect(page.get_by_text("The proof is valid")).to_be_visible()


def test_itemized_transfers_match_their_proofs(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    paid = books.run(node.transfer([ada], shop, currency="EUR", up_to="7"))
    hold = books.run(node.transfer(ada, shop, "50", "EUR", hold_s=600))
    transfers = [paid, books.run(node.reverse(paid.id, amount="2"))]
    transfers += [books.run(change(hold.id, amount="5")) for change in (node.increase, node.void)]
    transfers.append(books.run(node.capture(hold.id)))
    for transfer in transfers:
        visit(page, books, f"transfer/{transfer.id}")
        expect(page.get_by_text(transfer.id).first).to_be_visible()
        # The history loads later and moves the buttons, so an earlier click can miss.
        expect(page.get_by_role("region", name="History")).to_be_visible()
        verify(page)
        expect(page.get_by_text("valid: this request was recorded as")).to_be_visible()
    visit(page, books, f"account-statement/{ada}")
    page.get_by_role("button", name="Verify statement").click()
    expect(page.get_by_text("valid: no entry is missing or changed")).to_be_visible()
