"""The explorer of a cluster with accounts and tokens, and the steps that its tests share."""

import asyncio
import csv
import threading

import pytest

from tests.node.books_stage import served_books

MARKUP = '<img src="x" onerror="document.title = 1"><i>tea</i>'
PHONE = {"viewport": {"width": 360, "height": 700}, "has_touch": True, "color_scheme": "dark"}


@pytest.fixture(scope="module")
def books(tmp_path_factory):
    """`Books` on a thread, because Playwright has this thread's event loop. `run` awaits there."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def run(work):
        return asyncio.run_coroutine_threadsafe(work, loop).result(120)

    stage = served_books(tmp_path_factory.mktemp("books"))
    try:
        served = run(stage.__aenter__())
        served.run = run
        yield served
        run(stage.__aexit__(None, None, None))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def visit(page, books, address, token="admin"):  # noqa: S107 - the name of a token
    page.add_init_script(f"sessionStorage.setItem('bitnexus-token', '{books.tokens[token]}')")
    page.goto(f"{url_of(books)}#{address}")


def url_of(books):
    return str(books.http.base_url.join("/"))


def search(page, text):
    page.get_by_role("combobox", name="Search").fill(text)
    page.keyboard.press("Enter")


def download(page, name):
    with page.expect_download() as started:
        page.get_by_role("button", name=name).click()
    with started.value.path().open(encoding="utf-8-sig", newline="") as file:
        return started.value.suggested_filename, list(csv.DictReader(file))
