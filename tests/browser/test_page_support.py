"""The work of a support desk in the explorer: finding accounts and orders, and acting on them."""

import re

import pytest
from playwright.sync_api import expect

from bitnexus import DeclinedError
from bitnexus.node.api.handlers import account_reads
from tests.browser.books_page import MARKUP, PHONE, UNAVAILABLE, books, search, stop_polls, visit
from tests.node.books_stage import pay, send_operations
from tests.storage.bank import ANN

__all__ = ["books"]


def buttons(page):
    return page.locator(".heading .take-away > button")


def start(page, label, fields=None):
    """Open an action's dialog and fill in its fields. Return the region that shows the effect."""
    page.get_by_role("button", name=label, exact=True).click()
    for name, text in (fields or {}).items():
        page.get_by_role("dialog").get_by_label(name).fill(text)
    return page.get_by_role("region", name="Effect")


def confirm(page, summary):
    page.get_by_role("button", name=summary).dblclick()
    expect(page.get_by_role("alert")).to_contain_text(f"Recorded: {summary}")
    page.get_by_role("button", name="Close").click()


def balances(books, *names):
    return [str(books.run(books.node.account(name)).balance) for name in names]


def test_refund_is_previewed_shared_among_payees_and_marked(page, books):
    node, (bank, ada, shop) = books.node, books.run(books.open())
    postings = [(ada, "-19.99", "EUR"), (shop, "19.41", "EUR"), (bank, "0.58", "EUR")]
    paid = books.run(node.transfer(postings=postings, memo="Tea"))
    visit(page, books, f"transfer/{paid.id}")
    effect = start(page, "Refund")
    for text, hint in (("1,250", "is ambiguous"), ("20", "at most 19.99"), ("0", "above")):
        page.get_by_label("Amount").fill(text)
        expect(effect).to_contain_text(hint)
        expect(page.locator("dialog button.main")).to_be_disabled()
    page.get_by_label("Amount").fill("5,00")
    page.get_by_label("Memo").fill(MARKUP)
    expect(effect.get_by_role("row", name=ada)).to_contain_text("+5.00 EURNew balance 85.01")
    expect(effect).to_contain_text("14.99 EUR can still be refunded")
    assert ["80.01"] == balances(books, ada)
    with page.expect_request(lambda one: one.headers.get("bitnexus-audit") == "true"):
        confirm(page, "Refund 5.00 EUR")
    assert ["85.01", "14.56", "-99.57"] == balances(books, ada, shop, bank)
    expect(page.get_by_role("region", name="History")).to_contain_text(MARKUP)
    assert 0 == page.locator("main :is(img, i)").count()
    page.get_by_role("link", name=ada).click()
    expect(page.get_by_role("row", name="Tea Partly refunded")).to_be_visible()
    page.go_back()
    start(page, "Refund")
    confirm(page, "Refund 14.99 EUR")
    expect(page.get_by_text("This payment was refunded in full")).to_be_visible()
    expect(buttons(page)).to_have_count(0)
    assert ["100.00", "0.00"] == balances(books, ada, shop)


@pytest.mark.parametrize("gesture", ["Enter", "Space", "double click"])
def test_gesture_that_began_before_the_dialog_does_not_confirm_it(page, books, gesture):
    _, ada, shop = books.run(books.open())
    paid = books.run(books.node.transfer(ada, shop, "30", "EUR"))
    visit(page, books, f"transfer/{paid.id}")
    refund, main = (
        page.get_by_role("button", name="Refund", exact=True),
        page.locator("dialog .main"),
    )
    expect(refund).to_be_visible()
    page.evaluate("window.submits = 0; addEventListener('submit', () => submits++)")
    if gesture != "double click":
        page.keyboard.down(gesture)  # Playwright marks each further `down` as a repeat
    refund.click()
    expect(main).to_be_enabled()
    if gesture == "double click":
        main.hover()
        page.mouse.down(click_count=2)
        page.mouse.up(click_count=2)
    else:
        (main if gesture == "Space" else page.get_by_label("Amount")).focus()
        page.keyboard.down(gesture)
        page.keyboard.up(gesture)
    assert 0 == page.evaluate("submits")
    main.press("Space" if gesture == "Space" else "Enter")
    expect(page.get_by_role("alert")).to_contain_text("Recorded: Refund 30.00 EUR")


def test_action_with_a_lost_response_is_recorded_once(page, books):
    _, ada, shop = books.run(books.open())
    paid = books.run(books.node.transfer(ada, shop, "30", "EUR"))
    visit(page, books, f"transfer/{paid.id}")
    expect(start(page, "Refund", {"Amount": "10"})).to_contain_text("20.00 EUR can still")

    def lose(route):
        route.fetch()
        route.abort()

    page.route("**/ledger/operations", lose)
    page.get_by_role("button", name="Refund 10.00 EUR").dblclick()
    expect(page.get_by_text("It is safe to send it again")).to_be_visible()
    page.unroute_all(behavior="wait")
    page.reload()
    expect(page.get_by_role("button", name="Resolve it")).to_be_visible()
    expect(buttons(page)).to_have_count(0)
    page.get_by_role("button", name="Resolve it").click()
    page.get_by_role("button", name="Send again").dblclick()
    expect(page.get_by_role("alert")).to_contain_text("Recorded: Refund 10.00 EUR")
    assert ["80.00"] == balances(books, ada)


def confirm_unaware(page, books, summary, change, noun):
    """Confirm a dialog after a `change` that the page has not polled. It must record nothing."""
    expect(page.get_by_role("button", name=summary)).to_be_enabled()
    button = page.locator("dialog button.main")
    stop_polls(page)
    books.run(change)
    index = books.node.applied_index
    button.dispatch_event("click")
    expect(page.get_by_role("dialog")).to_contain_text(f"The {noun} has changed")
    expect(button).to_be_disabled()
    assert index == books.node.applied_index


def test_action_applies_only_to_the_state_that_the_user_saw(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    paid = books.run(node.transfer(ada, shop, "30", "EUR"))
    visit(page, books, f"transfer/{paid.id}")
    effect = start(page, "Refund", {"Amount": "10"})
    confirm_unaware(page, books, "Refund 10.00", node.reverse(paid.id, amount="10"), "payment")
    expect(page.get_by_role("dialog")).to_contain_text("20.00 EUR can be refunded")
    page.get_by_role("button", name="Review the effect again").click()
    expect(effect).to_contain_text("10.00 EUR can still be refunded")
    confirm(page, "Refund 10.00 EUR")

    visit(page, books, f"account/{ada}")
    start(page, "Freeze")
    freeze = node.update_account(ada, frozen="all")
    confirm_unaware(page, books, "Freeze the debits", freeze, "account")
    expect(effect).to_contain_text("“Freeze” no longer applies")
    expect(page.get_by_label("Stop")).to_have_count(0)
    page.get_by_role("button", name="Cancel").click()
    start(page, "Unfreeze")
    expect(page.get_by_role("dialog")).to_contain_text("Currently stopped: debits and credits")

    books.run(node.lock_period("2002-02-28"))
    visit(page, books, "month-end")
    start(page, "Reopen days", {"Last booking date": "2002-01-31"})
    confirm_unaware(page, books, "Reopen the days", node.lock_period(None), "period lock")
    expect(effect).to_contain_text("“Reopen days” no longer applies")


def test_lost_request_is_not_sent_again_after_a_change(page, books):
    _, ada, _ = books.run(books.open())
    visit(page, books, f"account/{ada}")
    expect(start(page, "Freeze")).to_contain_text("cannot pay")
    page.route("**/ledger/operations", lambda route: route.abort(), times=1)
    page.get_by_role("button", name="Freeze the debits").click()
    expect(page.get_by_text("It is safe to send it again")).to_be_visible()
    books.run(books.node.update_account(ada, frozen="all"))
    page.get_by_role("button", name="Send again").click()
    expect(page.get_by_text("not sent again, because the account has changed")).to_be_visible()
    assert "all" == books.run(books.node.account(ada)).frozen


def test_delayed_refund_can_be_settled_after_a_change_and_is_recorded_once(page, books):
    _, ada, shop = books.run(books.open())
    paid = books.run(books.node.transfer(ada, shop, "30", "EUR"))
    visit(page, books, f"transfer/{paid.id}")
    expect(start(page, "Refund", {"Amount": "10"})).to_contain_text("20.00 EUR can still")
    page.route("**/ledger/operations", lambda route: route.abort(), times=1)
    with page.expect_request("**/ledger/operations") as delayed:
        page.get_by_role("button", name="Refund 10.00 EUR").click()
    books.run(books.node.reverse(paid.id, amount="1"))
    page.get_by_role("button", name="Send again").click()
    expect(page.get_by_text("The earlier attempt can still be recorded")).to_be_visible()
    page.get_by_role("button", name="Send it despite the change").click()
    expect(page.get_by_role("alert")).to_contain_text("Recorded: Refund 10.00 EUR")
    assert books.run(books.post("operations", delayed.value.post_data)).is_success
    assert ["81.00"] == balances(books, ada)


def test_history_and_refund_of_a_hold_do_not_depend_on_its_declines(page, books):
    """Only the declines can be slow, and a node of 0.13.0 rejects their request."""
    node, (_, ada, shop) = books.node, books.run(books.open())
    hold = books.run(node.transfer(ada, shop, "30", "EUR", hold_s=3600))
    capture = books.run(node.capture(hold.id))
    with pytest.raises(DeclinedError):
        books.run(node.reverse(capture.id, amount="31"))
    rejection = {"status": 400, "json": {"detail": "query.outcome: is not a parameter"}}
    page.route(re.compile("outcome=any"), lambda route: route.fulfill(**rejection))
    visit(page, books, f"transfer/{hold.id}")
    steps = page.get_by_role("region", name="History").get_by_role("listitem")
    expect(page.get_by_role("alert")).to_contain_text("Declined attempts could not be loaded")
    expect(steps).to_have_count(2)
    expect(buttons(page)).to_have_text(["Refund"])
    page.unroute_all(behavior="wait")
    page.get_by_role("button", name="Try again").click()
    expect(steps).to_have_count(3)


@pytest.mark.parametrize("status", [403, 404])
def test_payment_disappears_when_the_node_no_longer_serves_it(page, books, status):
    _, ada, shop = books.run(books.open())
    paid = books.run(books.node.transfer(ada, shop, "30", "EUR"))
    visit(page, books, f"transfer/{paid.id}")
    expect(buttons(page)).to_have_text(["Refund"])
    refusal = {"status": status, "json": {"detail": "refused"}}
    page.route("**/api/v1/ledger/**", lambda route: route.fulfill(**refusal))
    books.run(books.node.transfer(ada, shop, "1", "EUR"))
    expect(page.get_by_role("main")).to_have_text("refused.Try again")


def test_failed_background_read_keeps_each_dialog_and_its_input(page, books):
    node, (bank, ada, shop) = books.node, books.run(books.open())
    paid = books.run(node.transfer(ada, shop, "30", "EUR"))
    for address, action, field, text in (
        (f"transfer/{paid.id}", "Refund", "Memo", "Torn"),
        (f"account/{ada}", "Change limits", "Ceiling", "500"),
        ("month-end", "Lock a period", "Last booking date", "2003-01-31"),
    ):
        visit(page, books, address)
        start(page, action, {field: text})
        expect(page.locator("dialog button.main")).to_be_enabled()
        page.route("**/api/v1/ledger/**", lambda route: route.fulfill(**UNAVAILABLE))
        books.run(node.transfer(bank, shop, "1", "EUR"))
        expect(page.locator("main > .note", has_text="may be out of date")).to_be_visible()
        page.locator("dialog button.main").click()
        expect(page.get_by_role("dialog")).to_contain_text("no leader is known")
        expect(page.get_by_label(field)).to_have_value(text)
        page.unroute_all(behavior="wait")


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_cancel_or_a_polled_change_during_a_slow_check_sends_nothing(page, books, is_cancelled):
    _, ada, _ = books.run(books.open())
    visit(page, books, f"account/{ada}")
    expect(start(page, "Freeze")).to_contain_text("cannot pay")
    page.evaluate("""() => {
      const send = fetch;
      window.fetch = async (url, options) => {
        window.fetch = send;
        const text = await (await send(url, options)).text();
        await new Promise((resolve) => { window.deliver = resolve; });
        return { ok: true, text: () => text };
      };
      document.querySelector("dialog button.main").click();
    }""")
    page.wait_for_function("() => window.deliver")
    expect(page.get_by_role("dialog")).to_contain_text("Checking the account")
    if is_cancelled:
        page.get_by_role("button", name="Cancel").click()
    else:
        books.run(books.node.update_account(ada, floor="1"))
        expect(page.get_by_role("dialog")).to_contain_text("The account has changed")
    page.evaluate("deliver()")
    assert "bitnexus-action" not in page.evaluate("JSON.stringify(sessionStorage)")
    assert books.run(books.node.account(ada)).frozen is None


def test_scoped_token_sees_its_declined_refund_and_the_changes_of_its_account(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    paid = books.run(node.transfer(ada, shop, "30", "EUR"))
    books.run(node.update_account(shop, floor="25", metadata={"tier": 2}))
    with pytest.raises(DeclinedError):
        books.run(node.reverse(paid.id))
    visit(page, books, f"transfer/{paid.id}", "shop")
    history = page.get_by_role("region", name="History")
    expect(history.get_by_role("listitem").last).to_contain_text("Insufficient funds")
    visit(page, books, f"account/{shop}", "shop")
    page.get_by_role("button", name="Show changes").click()
    changes = [
        re.compile("^All changes in block"),
        "Floor: 0.00 → 25.00",
        "Metadata tier: none → 2",
    ]
    expect(page.locator(".change")).to_have_text(changes)
    payers = books.read(f"transfers/{paid.id}/follow-ups", outcome="any", token="ada")
    assert [] == books.run(payers)["transfers"], "a decline discloses the payee's balance"


def test_hold_is_extended_without_an_amount(page, books):
    _, ada, shop = books.run(books.open())
    hold = books.run(books.node.transfer(ada, shop, "30", "EUR", hold_s=3600))
    visit(page, books, f"transfer/{hold.id}")
    effect = start(page, "Increase")
    page.get_by_label("Expires").select_option("In 1 day")
    expect(effect).to_contain_text("30.00 EUR is on hold")
    books.run(books.node.increase(hold.id, hold_s=200_000))
    page.get_by_role("button", name="Review the effect again").click()
    expect(effect).to_contain_text("Select when the hold expires")
    page.get_by_label("Expires").select_option("In 7 days")
    confirm(page, "Extend the hold")


def test_declined_dry_run_can_be_repeated(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    paid = books.run(node.transfer(ada, shop, "30", "EUR"))
    books.run(node.update_account(shop, frozen="debits"))
    visit(page, books, f"transfer/{paid.id}")
    expect(start(page, "Refund")).to_contain_text("This would be declined")
    books.run(node.update_account(shop, frozen=None))
    page.get_by_role("button", name="Check again").click()
    confirm(page, "Refund 30.00 EUR")


def test_scoped_token_is_offered_the_changes_of_accounts_only(page, books):
    bank, _, _ = books.run(books.open())
    books.run(books.node.open_account("petra", currency="EUR"))
    members = [
        {"transfer": pay(bank, "petra", "1")},
        {"update": {"account": "petra", "ceiling": "5"}},
        {"lock_period": {"through": "none"}},
    ]
    results = books.run(send_operations(books, *members, atomic=True)).json()["results"]
    visit(page, books, f"transfer/{results[0]['id']}", "pe-read")
    group = page.get_by_role("region", name="Group")
    expect(group.locator("tbody tr")).to_have_count(3)
    group.get_by_role("button", name="Show changes").click()
    expect(group).to_contain_text("Ceiling: none → 5.00")


@pytest.mark.parametrize(("rest", "held"), [("release", 0), ("keep", 50)])
def test_capture_moves_only_the_amount_that_was_confirmed(page, books, rest, held):
    node, (_, ada, shop) = books.node, books.run(books.open())
    hold = books.run(node.transfer(ada, shop, "30", "EUR", hold_s=600))
    books.run(node.increase(hold.id, amount="1"))
    visit(page, books, f"transfer/{hold.id}")
    expect(start(page, "Release")).to_contain_text("unless it is increased before you confirm")
    page.get_by_role("button", name="Cancel").click()
    expect(start(page, "Capture")).to_contain_text("The hold ends")
    page.get_by_label("The rest").select_option(rest)

    def race(route):
        if not route.request.post_data_json["dry_run"]:
            books.run(node.increase(hold.id, amount="50"))
        route.continue_()

    page.route("**/ledger/operations", race)
    confirm(page, "Capture 31.00 EUR")
    assert ["31.00"] == balances(books, shop)
    assert held == books.run(node.account(ada)).held


@pytest.mark.parametrize("context_options", [{"timezone_id": "UTC"}])
def test_latest_transfers_show_the_time_and_a_hold_shows_its_remainder(page, books):
    node, (_, ada, shop) = books.node, books.run(books.open())
    hold = books.run(node.transfer(ada, shop, "30", "EUR", hold_s=600, date="2020-01-02"))
    capture = books.run(node.capture(hold.id, amount="8", final=False))
    visit(page, books, "overview")
    newest, backdated = (page.locator(".transfers td.date").nth(row) for row in range(2))
    expect(newest.locator("small")).to_have_text(capture.timestamp[11:19])
    expect(backdated).to_contain_text("2 Jan 2020 recorded ")
    expect(backdated).to_contain_text(hold.timestamp[11:19])
    visit(page, books, f"transfer/{hold.id}")
    expect(page.get_by_role("heading", level=1)).to_have_text("Still on hold22.00 EUR")


@pytest.mark.parametrize("context_options", [PHONE])
def test_actions_and_history_of_a_hold_from_sources_on_a_phone(page, books):
    node, (bank, ada, shop) = books.node, books.run(books.open())
    books.run(node.open_account(voucher := f"{ada}:{'voucher' * 9}", currency="EUR"))
    books.run(node.transfer(bank, voucher, "10", "EUR"))
    hold = books.run(node.transfer([voucher, ada], shop, "30", "EUR", hold_s=600))
    visit(page, books, f"transfer/{hold.id}")
    effect = start(page, "Increase", {"Additional amount": "500"})
    expect(effect).to_contain_text("This would be declined: insufficient funds")
    expect(effect).to_contain_text("available. The debit would leave less")
    page.get_by_label("Additional amount").fill("20")
    page.get_by_label("Expires").select_option("In 7 days")
    expect(effect).to_contain_text("50.00 EUR is on hold")
    confirm(page, "Increase by 20.00 EUR")
    expect(page.get_by_text("50.00 EUR is reserved")).to_be_visible()
    start(page, "Capture", {"Amount": "15"})
    page.get_by_label("The rest").select_option("keep")
    expect(effect.get_by_role("row", name=voucher)).to_contain_text("\u221210.00 EUR")
    assert page.get_by_role("dialog").evaluate("(one) => one.scrollWidth <= one.clientWidth")
    confirm(page, "Capture 15.00 EUR")
    expect(buttons(page)).to_have_text(["Capture", "Increase", "Release", "Refund"])
    expect(start(page, "Release", {"Amount": "5"})).to_contain_text("30.00 EUR stays on hold")
    confirm(page, "Release 5.00 EUR")
    start(page, "Refund", {"Amount": "7"})
    confirm(page, "Refund 7.00 EUR")
    history = page.get_by_role("region", name="History")
    steps = ["Hold", "Increase", "Capture", "Release", "Refund"]
    expect(history.get_by_role("link")).to_have_text(steps)
    figures = [f"{amount}.00 EUR" for amount in (50, 5, 30, 15, 7, 8)]
    expect(history.get_by_role("definition")).to_have_text(figures)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    assert ["2.00", "100.00", "8.00"] == balances(books, voucher, ada, shop)
    assert hold.expires_at < books.run(node.get_transfer(hold.id)).expires_at
    visit(page, books, f"account/{ada}")
    expect(page.get_by_role("region", name="Open holds")).to_contain_text("30.00 EUR")


def test_account_is_frozen_and_limited_and_lists_its_declines(page, books):
    node, (bank, ada, shop) = books.node, books.run(books.open())
    books.run(node.update_account(ada, metadata={"note": MARKUP}))
    visit(page, books, f"account/{ada}")
    expect(page.get_by_role("region", name="Metadata")).to_contain_text(MARKUP)
    expect(start(page, "Freeze")).to_contain_text("cannot pay")
    confirm(page, f"Freeze the debits of {ada}")
    expect(start(page, "Change limits", {"Ceiling": "50"})).to_contain_text("above this ceiling")
    books.run(node.update_account(ada, floor="3"))  # the form must not undo this
    page.get_by_role("button", name="Review the effect again").click()
    expect(page.get_by_label("Floor")).to_have_value("3.00")
    confirm(page, f"Change the limits of {ada}")
    for source, target in ((ada, shop), (shop, bank), (bank, ada)):
        with pytest.raises(DeclinedError):
            books.run(node.transfer(source, target, "1", "EUR"))
    page.reload()
    reasons = page.get_by_role("region", name="Declines").locator(".status small")
    expect(reasons).to_have_text(["Ceiling exceeded", "Account frozen"])
    start(page, "Freeze")
    confirm(page, f"Freeze {ada}")
    expect(buttons(page)).to_have_text(["Unfreeze", "Change limits"])
    effect = start(page, "Change limits", {"Floor": "1", "Ceiling": "500"})
    expect(effect).to_contain_text("pay up to 99.00 EUR after it is unfrozen")
    expect(effect).to_contain_text("receive up to 400.00 EUR after it is unfrozen")
    page.get_by_role("button", name="Cancel").click()
    start(page, "Unfreeze")
    confirm(page, f"Unfreeze {ada}")
    account = books.run(node.account(ada))
    assert (3, 50, None) == (account.floor, account.ceiling, account.frozen)


@pytest.mark.parametrize(
    ("token", "on_hold", "on_account"),
    [
        ("old", [], []),  # it may read, but neither pay nor manage
        ("ada-read-pay", ["Increase"], []),
        ("shop", ["Capture", "Release"], None),
        pytest.param(
            "teller",
            ["Capture", "Increase", "Release"],
            ["Change limits"],
            marks=pytest.mark.thorough,
        ),
    ],
)
def test_only_permitted_actions_appear(page, books, token, on_hold, on_account):
    _, ada, shop = books.run(books.open())
    hold = books.run(books.node.transfer(ada, shop, "30", "EUR", hold_s=600))
    visit(page, books, f"transfer/{hold.id}", token=token)
    expect(page.get_by_text("reserved but has not moved")).to_be_visible()
    expect(buttons(page)).to_have_text(on_hold)
    for label in on_hold[:1]:
        expect(start(page, label, {"mount in EUR": "30"})).to_contain_text(ada)
    if on_account is not None:
        visit(page, books, f"account/{ada}", token=token)
        expect(page.get_by_text("No transfer of this account was declined")).to_be_visible()
        expect(buttons(page)).to_have_text(on_account)


@pytest.mark.thorough
def test_refund_that_needs_signatures_cannot_be_confirmed(page, books):
    _, ada, _ = books.run(books.open())
    books.run(books.node.open_account("safe", currency="EUR", keys=[ANN]))
    paid = books.run(books.node.transfer(ada, "safe", "30", "EUR"))
    visit(page, books, f"transfer/{paid.id}")
    expect(start(page, "Refund")).to_contain_text("needs signatures of the keys of safe")
    expect(page.get_by_role("button", name="Refund 30.00 EUR")).to_be_disabled()


def test_bound_is_never_shown_as_paid_and_a_group_is_complete(page, books):
    node, (bank, ada, shop) = books.node, books.run(books.open(deposit="0.01"))
    bounded = {"from": ada, "to": shop, "up_to": "1000", "currency": "EUR", "reference": ada}
    members = [{"transfer": bounded}, {"update": {"account": bank, "frozen": "debits"}}]
    books.run(books.post("operations", {"operations": members, "atomic": True}))
    for more in ({"at_least": "0"}, {}):
        books.run(books.post("transfers", bounded | more))
    visit(page, books, f"transfers?reference={ada}")
    amounts = ["0.01 EUR", "0.00 EUR", "up to 1,000.00 EUR"]
    expect(page.locator(".transfers .amount")).to_have_text(amounts)
    page.locator(".transfers .what a").first.click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Transfer0.01 EUR")
    group = page.get_by_role("region", name="Group")
    expect(group).to_contain_text(f"Account changedShow changes{bank}")
    lock = books.run(node.lock_period("2001-03-31"))
    visit(page, books, f"block/{lock.index}")
    expect(page.get_by_role("region", name="Period locks")).to_contain_text("31 Mar 2001")


def test_search_finds_any_part_of_a_name_beyond_one_request(page, books, monkeypatch):
    books.run(books.open())
    for name in ("zoo:Stra\u00dfe-Caf\u00e9", f"zoo:{MARKUP}:1", f"zoo:{MARKUP}:2"):
        books.run(books.node.open_account(name, currency="EUR"))
    visit(page, books, "health")
    search(page, "STRASSE-CAFE\u0301")
    expect(page).to_have_url(re.compile("#account/zoo"))
    monkeypatch.setattr(account_reads, "MAX_PAGE_ROWS", 2)
    monkeypatch.setattr(account_reads, "_MAX_SCANNED_NAMES", 2)
    search(page, "<I>TEA")
    found = page.get_by_role("region", name="Accounts").get_by_role("link")
    expect(found).to_have_text([f"zoo:{MARKUP}:1", f"zoo:{MARKUP}:2"])
    assert 0 == page.locator("main :is(img, i)").count()
    search(page, "no such name")
    expect(page.get_by_text("No account's name contains this text")).to_be_visible()
