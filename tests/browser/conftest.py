"""Headless Chromium, and one real cluster that all tests of a session share.

    def test_a_page(page, cluster):
        page.goto(cluster.url("node1"))

Tests here are plain functions: Playwright's own event loop runs while a browser is open, so that a
coroutine could not. Use `bitnexus.Ledger` to record, and `cluster.nemesis.kill("node2")` with
`with` to break things; a test that does lasting damage asks for `ledger_cluster`, which is for
one test alone. Relies on Debian's `chromium` on PATH: without it the tests are skipped.
"""

import os
import shutil

import pytest
from playwright.sync_api import expect, sync_playwright

from bitnexus.cluster.chaos.testbed import LedgerCluster, SessionOptions

FLAGS = (
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-site-isolation-trials",
)
"""Nothing but the pages under test is asked for. Playwright adds an empty profile of its own.
Without isolation of sites Chromium keeps no process in reserve for the next tab: a third of all."""

TIMEOUT_MS = 120_000
"""Tests wait for what has to happen, on a machine that may be ten times slower than yours."""
expect.set_options(timeout=TIMEOUT_MS)


@pytest.fixture(scope="session")
def chromium():
    """Where the browser is."""
    path = shutil.which("chromium")
    if path is None:
        pytest.skip("there is no `chromium` on PATH: Debian has a package of that name")
    return path


@pytest.fixture(scope="module")
def browser(chromium):
    """A browser for a file of tests: with it ends the event loop, which other folders need."""
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0  # for whom Chromium has no sandbox
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=chromium,
            args=FLAGS,
            headless=True,
            chromium_sandbox=not is_root,
            timeout=TIMEOUT_MS,
        )
        yield browser
        browser.close()


@pytest.fixture
def context_options():
    """Parametrize this fixture to pass other options to `new_context`, such as a time zone."""
    return {}


@pytest.fixture
def page(browser, context_options):
    """A tab without a past, 1280 by 800. Errors of its scripts and policy are failures."""
    faults = []

    def hear(message):
        if "Content Security Policy" in message.text:
            faults.append(message.text)

    options = {"viewport": {"width": 1280, "height": 800}, "reduced_motion": "reduce"}
    with browser.new_context(**options | context_options) as context:
        context.set_default_timeout(TIMEOUT_MS)
        context.on("weberror", lambda error: faults.append(str(error.error)))
        context.on("console", hear)
        yield context.new_page()
    assert [] == faults


@pytest.fixture(scope="session")
def cluster(chromium, tmp_path_factory):
    """Three real nodes for the whole session: leave them as they were, and count on no block."""
    out = tmp_path_factory.mktemp("browser") / "ledger"
    cluster = LedgerCluster(SessionOptions(out=out, title="tests in a browser"))
    try:
        yield cluster.start()
    finally:
        cluster.finish()
