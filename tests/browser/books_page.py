"""The explorer of a cluster with accounts and tokens, and the steps that its tests share."""

import csv

import pytest

from tests.node.books_stage import served_books
from tests.support.loop_thread import LoopThread

MARKUP = '<img src="x" onerror="document.title = 1"><i>tea</i>'
UNAVAILABLE = {"status": 503, "json": {"detail": "no leader is known"}}
PHONE = {"viewport": {"width": 360, "height": 700}, "has_touch": True, "color_scheme": "dark"}


@pytest.fixture(scope="module")
def books(tmp_path_factory, node_count):
    """`Books` on a thread, because Playwright has this thread's event loop. `run` awaits there."""
    with LoopThread() as thread:
        served = thread.enter(served_books(tmp_path_factory.mktemp("books"), size=node_count))
        served.run = thread.run
        yield served


def visit(page, books, address, token="admin"):  # noqa: S107 - the name of a token
    page.add_init_script(f"sessionStorage.setItem('bitnexus-token', '{books.tokens[token]}')")
    page.goto(f"{url_of(books)}#{address}")


def url_of(books):
    return str(books.http.base_url.join("/"))


def stop_polls(page):
    """Keep the page from noticing the ledger's changes, as it does between two polls."""
    page.evaluate("Object.defineProperty(document, 'hidden', { value: true, configurable: true })")


def search(page, text):
    page.get_by_role("combobox", name="Search").fill(text)
    page.keyboard.press("Enter")


def verify(page):
    """Enter the cluster id, which a real user has from another source, and verify the proof."""
    cluster_id = page.get_by_role("contentinfo").locator("code").inner_text()
    page.get_by_label("Cluster id", exact=True).fill(cluster_id)
    page.get_by_role("button", name="Verify proof").click()
    return page.locator(".proof")


def download(page, name):
    with page.expect_download() as started:
        page.get_by_role("button", name=name).click()
    with started.value.path().open(encoding="utf-8-sig", newline="") as file:
        return started.value.suggested_filename, list(csv.DictReader(file))
