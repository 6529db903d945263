"""Headless Chromium, and one real cluster that all tests of a session share.

Tests here are synchronous, because Playwright runs its own event loop while a browser is open.
Record with `bitnexus.Ledger`, and inject faults with `with cluster.nemesis.kill("node2")`. A test
that does lasting damage uses `ledger_cluster`, which is not shared. The tests are skipped if
neither `chromium-headless-shell` nor `chromium` is on PATH.
"""

import os

import pytest
from playwright.sync_api import expect, sync_playwright

from bitnexus.cluster.chaos.testbed import LedgerCluster, SessionOptions
from tests.programs import require_program

FLAGS = (
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-site-isolation-trials",
)
"""Flags that disable background requests. Playwright adds an empty profile.

Without site isolation, Chromium keeps no spare process for the next tab, which saves a third.
"""

TIMEOUT_MS = 120_000
"""A generous timeout, because a CI machine may be ten times slower."""
expect.set_options(timeout=TIMEOUT_MS)


@pytest.fixture(scope="session")
def chromium():
    """Prefer the headless shell, which needs half the CPU time of the full browser."""
    return require_program("chromium-headless-shell", "chromium")


@pytest.fixture(scope="module")
def browser(chromium):
    """One browser per test file, because other tests need its event loop to be closed."""
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0  # Chromium has no sandbox for root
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


@pytest.fixture(scope="module")
def node_count():
    """The size of the cluster behind `books`. A file overrides this fixture if it needs more."""
    return 1


@pytest.fixture
def context_options():
    """Parametrize this fixture to pass other options to `new_context`, such as a time zone."""
    return {}


@pytest.fixture
def page(browser, context_options):
    """A new 1280 by 800 tab. Script errors and policy violations fail the test."""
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
    """Three real nodes shared by the session. Restore their state, and assume no block index."""
    out = tmp_path_factory.mktemp("browser") / "ledger"
    cluster = LedgerCluster(SessionOptions(out=out, title="tests in a browser"))
    try:
        yield cluster.start()
    finally:
        cluster.finish()
