"""The explorer's figures are current or visibly old, and it shows values as the ledger has them."""

import re

import pytest
from playwright.sync_api import expect

from tests.browser.books_page import PHONE, UNAVAILABLE, books, download, url_of, verify, visit

__all__ = ["books"]

JANUARY = "from=2020-01-01&to=2020-01-31"
SCROLLING = """[...document.querySelectorAll("html, .panel")]
  .filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.tagName)"""
OVERLOADED_NODE = """async () => {
  const entry = document.querySelector("script[type=module]").src;
  const load = (name) => import(entry.replace("/page.", `/${name}.`));
  const [{ render }, { html }, { startPolling, useCluster }, { useLiveQuery }] = await Promise.all(
    ["preact", "html", "cluster", "query"].map(load));
  const wait = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
  const status = JSON.stringify({ leader: "node1", verdict: { state: "healthy" } });
  window.fetch = () => wait(3000).then(() => ({ ok: true, text: () => status }));
  window.loads = 0;
  function View() {
    useLiveQuery("sums", useCluster().updatedAt, () => wait(5000, window.loads += 1));
  }
  render(html`<${View} />`, document.createElement("div"));
  startPolling();
}"""


@pytest.fixture(scope="module")
def node_count():
    return 3


def deposit(books, bank, ada):
    """Book 1.00 EUR in January, and return the transfer's new memo."""
    memo = f"{ada} deposit {books.run(books.node.account(ada)).version}."
    books.run(
        books.node.transfer(bank, ada, "1", "EUR", memo=memo, reference=ada, date="2020-01-15")
    )
    return memo


def test_back_and_each_form_read_the_ledger_again(page, books):
    bank, ada, _ = books.run(books.open())
    main = page.get_by_role("main")

    def record():
        memo = f"note {books.node.status().applied_index}."
        books.run(books.node.record_transaction(user_id=ada, kind="k", payload={"memo": memo}))
        return memo

    def pay():
        return deposit(books, bank, ada)

    def pay_and_sum():
        pay()
        return f"{books.run(books.node.account(ada)).balance - 100} EUR"

    pay()
    visit(page, books, "health")
    for address, change, control in (
        (f"month-end?{JANUARY}", pay_and_sum, "Apply"),
        (f"account-statement/{ada}", pay, "Apply"),
        (f"transfers?reference={ada}", pay, "Find"),
        (f"transfers?memo={ada}", pay, "Search"),
        ("transfers", pay, "Transfers"),
        (f"search/{ada}", pay, "Refresh"),
        (f"account/{ada}?{JANUARY}", pay, "Filter"),
        (f"user/{ada}", record, "Apply"),
    ):
        shown = change()
        page.evaluate(f"location.hash = '{address}'")
        expect(main).to_contain_text(shown)
        expect(main).to_contain_text("Loaded on")
        page.get_by_role("link", name="Health").first.click()
        expect(page.get_by_role("heading", name="Nodes", exact=True)).to_be_visible()
        shown = change()
        page.go_back()
        expect(main).to_contain_text(shown)
        for _ in range(2):  # the first submission can add default filters to the address
            shown = change()
            page.locator("button, nav a").get_by_text(control, exact=True).click()
            expect(main).to_contain_text(shown)


def test_a_page_from_the_back_forward_cache_loads_again(page, books):
    visit(page, books, "health")
    expect(page.get_by_role("heading", name="Nodes", exact=True)).to_be_visible()
    with page.expect_event("load"):
        page.evaluate("dispatchEvent(new PageTransitionEvent('pageshow', { persisted: true }))")


@pytest.mark.parametrize("context_options", [PHONE])
def test_the_trial_balance_follows_the_lock_and_fits_a_phone(page, books):
    bank, ada, _ = books.run(books.open())
    visit(page, books, "month-end?from=2019-12-01&to=2019-12-31")
    expect(page.get_by_role("heading", name="Trial balance Not locked")).to_be_visible()
    books.run(books.node.transfer(bank, ada, "250000000", "EUR", date="2019-12-20"))
    books.run(books.node.lock_period("2019-12-31"))
    expect(page.get_by_role("heading", name="Trial balance Locked")).to_be_visible()
    expect(page.get_by_role("row", name=ada)).to_contain_text("250,000,000.00 EUR")
    for width in (320, 620):
        page.set_viewport_size({"width": width, "height": 700})
        assert [] == page.evaluate(SCROLLING), width
    (row,) = [row for row in download(page, "Download CSV")[1] if row["account"] == ada]
    assert "250000000.00" == row["balance"]
    assert "yes" == row["locked"]

    report = page.get_by_role("region", name="Trial balance")
    report.evaluate("(section) => section.dataset.kept = 'yes'")
    page.route("**/period-locks*", lambda route: route.fulfill(**UNAVAILABLE))
    deposit(books, bank, ada)
    expect(page.get_by_role("alert")).to_contain_text("no leader is known")
    page.unroute_all(behavior="wait")
    expect(page.get_by_role("heading", name="Locked through")).to_be_visible()
    assert "yes" == report.get_attribute("data-kept"), "a failed poll is no change of the lock"

    page.get_by_role("button", name="Lock a period").click()
    page.get_by_label("Last booking date to lock").fill("2019-11-30")
    expect(page.get_by_text("The earlier days are already locked")).to_be_visible()
    page.get_by_role("button", name="Cancel").click()
    page.get_by_role("button", name="Reopen days").click()
    page.get_by_label("Last booking date that stays locked").fill("2019-11-30")
    page.get_by_role("button", name="Reopen the days after 30 November 2019").click()
    page.get_by_role("button", name="Close").click()
    expect(page.get_by_role("heading", name="Trial balance Not locked")).to_be_visible()


def test_a_verdict_holds_only_for_its_cluster_id_and_policy(page, books):
    _, ada, shop = books.run(books.open())
    visit(page, books, f"transfer/{books.run(books.node.transfer(ada, shop, '7', 'EUR')).id}")
    verdict = page.locator(".proof .verdict")
    page.get_by_role("button", name="Use the id reported by this node").click()
    for _ in range(2):  # saving the id does not make it trusted
        page.get_by_role("button", name="Verify proof").click()
        expect(verdict).to_contain_text("This node supplied the cluster id")
        expect(verdict).not_to_contain_text("valid")
        page.reload()
    for change in (
        lambda: page.get_by_label("Cluster id", exact=True).fill("0" * 64),
        page.get_by_label("Require a majority").check,
    ):
        verify(page)
        expect(verdict).to_contain_text("The proof is valid")
        change()
        expect(verdict).to_have_count(0)


def test_a_hanging_node_is_not_called_healthy_and_errors_end_with_the_outage(page, books):
    """The page's clock is virtual, so the outage takes no time. No request times out."""
    bank, ada, _ = books.run(books.open())
    memo = deposit(books, bank, ada)
    page.clock.install()
    visit(page, books, "health")
    title = page.get_by_role("heading", level=1)
    expect(title).to_have_text("All 3 nodes in sync")
    page.evaluate("""() => {
      const send = fetch;
      const recovery = new Promise((resolve) => { window.recover = resolve; });
      AbortSignal.timeout = () => undefined;
      window.fetch = (...request) => recovery.then(() => send(...request));
    }""")
    expect(title).to_contain_text("Waiting for node")
    expect(page.locator(".node.good")).to_have_count(0)
    page.evaluate("recover()")

    page.route("**/api/v1/ledger/**", lambda route: route.fulfill(**UNAVAILABLE))
    page.evaluate(f"location.hash = 'search/{ada}'")
    errors = page.get_by_role("alert").filter(has_text="no leader is known")
    expect(errors).to_have_count(3)  # one query and two scans
    page.unroute_all(behavior="wait")
    page.clock.fast_forward(60_000)
    expect(page.get_by_role("region", name="Memos")).to_contain_text(memo)
    expect(errors).to_have_count(0)


def test_a_page_keeps_its_long_pauses_while_every_status_is_late(page, books):
    """A load of 5 s runs about once a minute, and once more after the first stall."""
    page.clock.install(time=0)
    page.goto(url_of(books))
    expect(page.get_by_label("API token")).to_be_visible()
    page.clock.pause_at(86_400)
    page.evaluate(OVERLOADED_NODE)
    page.clock.run_for(300_000)
    assert 7 == page.evaluate("loads")


def test_older_holds_follow_the_ledger_although_their_sum_stays(page, books):
    _, ada, shop = books.run(books.open())
    holds = [
        books.run(books.node.transfer(ada, shop, "1", "EUR", hold_s=3600, memo=f"hold {number}."))
        for number in range(11)
    ]
    visit(page, books, f"account/{ada}")
    shown = page.get_by_role("region", name="Open holds")
    page.get_by_role("button", name="Show older holds").click()
    shown.get_by_role("link", name="hold 0.").click()
    expect(page.get_by_text("reserved but has not moved")).to_be_visible()
    page.go_back()
    expect(shown).to_contain_text("hold 0.")

    async def replace_oldest():
        async with books.node.atomic() as group:
            group.void(holds[0].id)
            group.transfer(ada, shop, "1", "EUR", hold_s=3600, memo="replacement")

    books.run(replace_oldest())
    expect(shown).to_contain_text("replacement")
    expect(shown).to_contain_text("hold 1.")
    expect(shown).not_to_contain_text("hold 0.")


def test_a_local_read_is_replaced_when_the_leader_responds_again(page, books):
    books.run(books.open())
    linearizable = re.compile(r"/activity\?.*timeout_ms")
    page.route(linearizable, lambda route: route.fulfill(**UNAVAILABLE))
    visit(page, books, "transfers")
    warning = page.get_by_text("The node could not reach a leader")
    expect(warning).to_be_visible()
    page.unroute_all(behavior="wait")
    expect(warning).to_have_count(0)


def test_metadata_and_its_changes_are_shown_as_written(page, books):
    node = books.node
    books.run(node.open_account("tagged", currency="EUR", metadata={"tier": "gold", "old": 1}))

    async def change_twice():
        async with node.atomic() as group:
            group.update_account("tagged", metadata={"tier": "gold", "invoice": "20271042"})
            group.update_account("tagged", metadata={"invoice": 20271042, "amount": 12500})

    books.run(change_twice())
    visit(page, books, "account/tagged")
    fields = page.get_by_role("region", name="Metadata").locator("dd")
    expect(fields).to_have_text(["12500", "20271042"])
    for _ in range(2):
        page.get_by_role("button", name="Show changes").first.click()
    expect(page.locator(".change")).to_have_text(
        [
            'Metadata invoice: "20271042" → 20271042',
            'Metadata tier: "gold" → none',
            "Metadata amount: none → 12500",
            "Metadata old: 1 → none",
            'Metadata invoice: none → "20271042"',
        ]
    )


def test_a_dialog_names_no_path_of_the_request(page, books):
    _, ada, shop = books.run(books.open())
    visit(page, books, f"new-transfer?from={ada}&currency=EUR")
    page.get_by_label("To", exact=True).fill(shop)
    page.get_by_label("Amount").fill("1")
    problem = {}
    page.route("**/operations", lambda route: route.fulfill(status=422, json=problem))
    for field, name in (("", "Request"), (".postings[0].amount", "Postings 1, amount")):
        path = f"$.operations[0].transfer{field}"
        problem |= {"detail": f"{path}: is bad", "errors": [{"path": path, "detail": "is bad"}]}
        page.get_by_role("button", name="Review").click()
        expect(page.locator("dialog [role=alert] p")).to_have_text([f"{name}: is bad."])
        page.get_by_role("button", name="Cancel").click()
