"""The explorer over HTTPS at an address other than loopback, in its own network namespace.

A browser treats loopback as secure, so the other tests cannot show what needs a secure context.
"""

import os
import shlex
import subprocess

import pytest
from playwright.sync_api import expect

from tests.browser.books_page import verify
from tests.programs import require_program
from tests.support.node_process import PYTHON, NodeProcess
from tests.support.secured_cluster import SecuredCluster
from tests.support.subprocesses import run_captured
from tests.support.waiting import block_until

ADDRESS = "10.77.0.1"


@pytest.fixture(scope="module")
def enter():
    """The command prefix that enters a new namespace, which has no route to any other host."""
    if os.geteuid() or subprocess.call([require_program("unshare"), "--net", "true"]):
        pytest.skip("creating a network namespace needs root")
    ip = require_program("ip")
    script = f"{ip} link set lo up && {ip} addr add {ADDRESS}/32 dev lo && echo ready && exec cat"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["unshare", "--net", "sh", "-c", script], **pipes) as owner:
        assert b"ready\n" == owner.stdout.readline()
        yield "nsenter", "--net", f"--target={owner.pid}"


@pytest.fixture(scope="module")
def chromium(chromium, enter, tmp_path_factory):
    """Playwright controls the browser through pipes, which work across namespaces."""
    script = tmp_path_factory.mktemp("namespace") / "chromium"
    script.write_text(f'#!/bin/sh\nexec {shlex.join([*enter, chromium])} "$@"\n')
    script.chmod(0o755)
    return script


@pytest.mark.parametrize("context_options", [{"ignore_https_errors": True}])
def test_token_opens_an_account_and_verifies_its_balance(page, enter, tmp_path):
    def run(*arguments, env=None):
        return run_captured([*enter, *PYTHON, "-m", "bitnexus.cluster", *arguments], env=env)

    made = run("cluster", "new", "shop", "--nodes", ADDRESS, "--folder", tmp_path / "shop")
    assert 0 == made.returncode, made.stderr
    env = SecuredCluster(tmp_path / "shop").env
    url = env["BITNEXUS_NODES"]
    assert url.startswith(f"https://{ADDRESS}:")
    with NodeProcess(tmp_path / "shop" / "node1", prefix=enter):
        block_until(lambda: run("status", env=os.environ | env).returncode == 0)
        page.goto(f"{url}/#open-account")
        page.get_by_label("API token").fill(env["BITNEXUS_TOKEN"])
        page.keyboard.press("Enter")
        page.get_by_label("Name").fill("ada")
        page.get_by_label("Currency", exact=True).fill("EUR")
        page.keyboard.press("Enter")
        page.get_by_role("button", name="Freeze").click()
        page.get_by_role("button", name="Freeze the debits of ada").click()
        page.get_by_role("button", name="Close").click()
        expect(page.get_by_role("button", name="Unfreeze")).to_be_visible()
        page.get_by_role("button", name="Verify balance").click()
        expect(verify(page)).to_contain_text("The proof is valid")
