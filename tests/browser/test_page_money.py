"""Amounts and totals in the explorer."""

import pytest
from playwright.sync_api import expect

from bitnexus import Ledger, NewTransaction
from tests.node.money_cases import CASES, ONE_OF_EACH_CURRENCY


def record(cluster, user, kind, payloads):
    batch = [NewTransaction(user_id=user, kind=kind, payload=payload) for payload in payloads]
    with Ledger(cluster.urls) as ledger:
        return ledger.record_transactions(batch)


def test_explorer_reads_the_same_amounts_as_the_node(page, cluster):
    payloads, expected = zip(*CASES, *ONE_OF_EACH_CURRENCY, strict=True)
    page.goto(cluster.url("node1"))
    script = """async (payloads) => {
        const page = document.querySelector("script[type=module]").src;
        const { exactAmount } = await import(page.replace("/page.", "/money."));
        return payloads.map((payload) => exactAmount(payload)?.decimal.replace("+", "") ?? null);
    }"""
    assert list(expected) == page.evaluate(script, list(payloads))


@pytest.mark.parametrize("view", ["user", "statement"])
def test_totals_separate_currencies_and_count_omitted_rows(page, cluster, view):
    payloads = [
        {"amount_cents": 5000, "currency": "JPY"},
        {"amount_cents": 1500, "currency": "KWD"},
        {"amount": "5", "currency": "EUR"},
        {"amount": 19.99, "currency": "EUR"},
    ]
    record(cluster, f"totals-{view}", "deposit", payloads)
    page.goto(f"{cluster.url('node1')}/#{view}/totals-{view}")
    figures = page.get_by_role("region", name="Totals").locator("b")
    expect(figures).to_have_text(["EUR 5.00", "JPY 5,000", "KWD 1.500", "1 transaction left out"])
    expect(page.get_by_role("cell", name="not in totals")).to_contain_text("EUR 19.99")


def test_totals_over_the_limit_name_the_limit(page, cluster):
    payloads = [{"amount": "1", "currency": f"C{number}"} for number in range(1_200)]
    record(cluster, "many-assets", "deposit", payloads)
    page.goto(cluster.url("node1") + "/#user/many-assets")
    text = "No totals. The range has more than 1,000 combinations of kind and currency. Choose"
    expect(page.get_by_text(text)).to_be_visible()


def test_negative_withdrawal_is_not_described_with_a_double_negative(page, cluster):
    [receipt] = record(cluster, "eve", "withdrawal", [{"amount": "-50.00", "currency": "CHF"}])
    page.goto(f"{cluster.url('node1')}/#transaction/{receipt.id}")
    heading = page.get_by_role("heading", level=1)
    expect(heading).to_contain_text("Withdrawal of CHF \u221250.00 for eve on")
