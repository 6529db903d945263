"""The checks that an auditor runs in the page, and the files that the page saves."""

import json
import subprocess
import sys

from playwright.sync_api import expect

from bitnexus import Ledger
from tests.browser.books_page import verify

HOLDS = "this transaction is in the ledger, as shown above"


def test_a_proof_is_compared_with_the_displayed_values(page, cluster):
    """A node could prove one amount and display another, so the page compares the two."""
    with Ledger(cluster.urls) as ledger:
        payload = {"amount": "100.00", "currency": "CHF"}
        receipt = ledger.record_transaction(user_id="audit", kind="deposit", payload=payload)
    address = f"{cluster.url('node1')}/#transaction/{receipt.id}"
    page.goto(address)
    verify(page)
    expect(page.get_by_text(HOLDS)).to_be_visible()

    def lie(route):
        transaction = route.fetch().json()
        transaction["payload"]["amount"] = "900.00"
        route.fulfill(body=json.dumps(transaction), content_type="application/json")

    page.route("**/api/v1/ledger/transactions-by-id/*", lie)
    page.reload()
    expect(page.get_by_role("heading", level=1)).to_contain_text("CHF 900.00")
    expect(page.get_by_text("Saved in this browser on")).to_be_visible()
    page.get_by_role("button", name="Verify proof").click()
    expect(page.get_by_text("The proof is invalid")).to_be_visible()
    expect(page.get_by_text(HOLDS)).to_have_count(0)


def test_a_kept_head_shows_that_the_chain_has_only_grown(page, cluster, tmp_path):
    page.goto(f"{cluster.url('node1')}/#chain")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download signed head").click()
    kept = tmp_path / "head.txt"
    download.value.save_as(kept)
    with Ledger(cluster.urls) as ledger:
        ledger.record_transaction(user_id="audit", kind="order", payload=1)
    page.get_by_label("Verify a saved head").set_input_files(kept)
    expect(page.get_by_text("no block in the saved head has changed")).to_be_visible()
    origin, size, _root, *rest = kept.read_text().split("\n")
    kept.write_text("\n".join([origin, size, "A" * 43 + "=", *rest]))
    page.get_by_label("Verify a saved head").set_input_files(kept)
    expect(page.get_by_text("The saved head does not match the current chain")).to_be_visible()


def test_the_page_and_the_command_write_the_same_statement(page, cluster, tmp_path):
    payloads = [
        {"amount": "-1234.50", "currency": "CHF", "memo": '=HYPERLINK("x")', "reference": "+1"},
        {"amount": 7, "amount_cents": 250, "currency": "-EUR"},
        {"amount_cents": -5, "date": "2025-03-02"},
        {"amount": 1.5, "Zo\u00eb": '"quoted", and\nbroken'},
        "tea; =1+1",
    ]
    with Ledger(cluster.urls) as ledger:
        for payload in payloads:
            ledger.record_transaction(user_id="sheet", kind="@fee", payload=payload)
    page.goto(f"{cluster.url('node1')}/#user/sheet")
    expect(page.get_by_role("cell", name="CHF \u22121,234.50")).to_be_visible()
    with page.expect_download() as download:
        page.get_by_role("button", name="Download CSV").click()
    download.value.save_as(tmp_path / "sheet.csv")
    # Use a subprocess, because Playwright occupies this thread's event loop.
    command = (sys.executable, "-m", "bitnexus.cluster", "statement", "sheet")
    own = tmp_path / "own.csv"
    subprocess.run([*command, "--node", cluster.urls[0], "--output", own], check=True)
    assert own.read_bytes() == (tmp_path / "sheet.csv").read_bytes()
