"""Runs the commands and the tests of docs/examples/marketplace.md."""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
import textwrap
import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.manual import DOCS, examples
from tests.support.subprocesses import run_pytest
from tests.support.waiting import block_until

EXAMPLE = DOCS / "examples" / "marketplace"


def test_the_guide_quotes_the_example():
    code = "".join(path.read_text() for path in EXAMPLE.glob("*.py"))
    for block in examples("examples/marketplace.md", "python"):
        assert any(textwrap.indent(block, " " * width) in code for width in (0, 8)), block


@pytest.mark.thorough
def test_the_example_s_own_tests(tmp_path):
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
    tests = tmp_path / "test_marketplace.py"
    code, output = run_pytest(tmp_path, code=tests.read_text())
    assert 0 == code, output
    assert "18 passed" in output


@contextmanager
def background(line, **options):
    """Run a shell command that ends with `&`, and yield its process."""
    command = ["bash", "-c", f"exec {line.removesuffix('&')}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def rows(directory, query):
    with closing(sqlite3.connect(directory / "market.db")) as db:
        return db.execute(query).fetchall()


def test_the_commands_with_the_guide_s_tokens(tmp_path, served):
    """The requests have the printed outcomes twice, and the relay delivers an expiry."""
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
    setup, requests, tokens, reconcile = examples("examples/marketplace.md", "sh")
    _, secret, accounts, service, relay = setup.splitlines()
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "BITNEXUS_NODES": served.url,
    }

    def options(token):
        env = environment | {"BITNEXUS_TOKEN": served.tokens[token]}
        return {"cwd": tmp_path, "env": env, "text": True}

    def shell(script, token="manage"):  # noqa: S107 - a name
        return subprocess.check_output(["bash", "-ec", script], timeout=60, **options(token))

    environment["BITNEXUS_WEBHOOK_SECRET"] = shell(f"{secret}; echo -n $BITNEXUS_WEBHOOK_SECRET")
    shell("bitnexus cluster upgrade", "admin")  # unlike `bitnexus up`, the fixture has format 3
    served.tokens["service"] = re.search(r"bnx_\S+", shell(tokens, "admin"))[0]
    shell(accounts)
    with background(service.replace("8080", "0"), **options("service")) as web:
        port = web.stdout.readline().strip().rpartition(":")[2]
        outcomes = re.findall(r"# (\w+)", requests)
        assert outcomes * 2 == shell(requests.replace("8080", port) * 2).split()
        assert [("70.00",)] == rows(tmp_path, "SELECT amount FROM payouts")
        unsigned = f"curl -s -o /dev/null -w %{{http_code}} -d {{}} 127.0.0.1:{port}/webhooks"
        assert "400" == shell(unsigned)

    today = time.strftime("%Y-%m-%d", time.gmtime())
    (tmp_path / "statement.csv").write_text(
        f"Date,Text,Amount,Balance\n{today},Deposit market:in:d1,30.00,30.00\n"
        f"{today},SEPA market:payout:7-2026-03-31,-70.00,-40.00\n"
    )
    assert "2 matched by reference, 0 by amount" in shell(reconcile, "market-read")

    # The same service again, with authorisations that last a second instead of seven days.
    source = tmp_path / "marketplace.py"
    source.write_text(source.read_text().replace("7 * DAY_S", "1"))
    with background(service.replace("8080", "0"), **options("service")) as web:
        port = web.stdout.readline().strip().rpartition(":")[2]
        put, _, order, *_ = requests.replace("8080", port).splitlines()
        assert "ok\n" == shell(f"{put}\n{order.replace('o1', 'o3')}")
        with background(relay.replace("8080", port), **options("market-read")):
            block_until(lambda: ("expired",) in rows(tmp_path, "SELECT status FROM orders"))
    assert [("o1", "shipped"), ("o3", "expired")] == rows(tmp_path, "SELECT id, status FROM orders")
