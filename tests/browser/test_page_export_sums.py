"""The amounts of every file that the explorer exports add up to the trial balance."""

from collections import Counter

import pytest

from tests.browser.books_page import download
from tests.cluster.bookkeeping.reports.seeded_books import balances, sums

__all__ = ["balances"]


@pytest.fixture(scope="module", autouse=True)
def with_authors(served):
    with served.ledger() as ledger:
        ledger.upgrade_chain()


def test_the_files_of_the_explorer(served, balances, page):
    def rows(address):
        page.goto("about:blank")
        page.goto(f"{served.url}/#{address}")
        return download(page, "CSV")[1]

    page.add_init_script(
        f"if (location.host) sessionStorage.setItem('bitnexus-token', '{served.tokens['admin']}')"
    )
    period = "from=2025-01-01&to=9999-12-31"
    found = rows(f"transfers?{period}")
    assert Counter(balances) == sums(found, "amount")
    assert {"hold", "increase", "transfer"} == {row["kind"] for row in found if row["unposted"]}
    assert {"admin"} == {row["author"] for row in found if row["kind"] != "expire"}
    assert balances == sums(rows(f"month-end?{period}"), "balance")
    statement = rows(f"account-statement/market?{period}")
    assert {"EUR": balances["market"]} == sums(statement, "amount", "currency")
