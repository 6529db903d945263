"""Runs the commands and the tests of docs/examples/django.md, and kills the example's workers."""

import os
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
import textwrap
from contextlib import closing, contextmanager
from pathlib import Path
from uuid import uuid4

import httpx
import pytest

from tests.house_rules import ROOT
from tests.support.manual import examples

EXAMPLE = ROOT / "docs/examples/django"
KILLER = """
import os, pathlib, signal
from bitnexus import Ledger

def kill_if_planned(moment):
    if (plan := pathlib.Path(f"kill-{moment}")).exists():
        plan.unlink()
        os.kill(os.getpid(), signal.SIGKILL)

def transfer(*arguments, send=Ledger.transfer, **options):
    kill_if_planned("before")
    result = send(*arguments, **options)
    kill_if_planned("after")
    return result

Ledger.transfer = transfer
"""
"""Added to the settings. A process dies before or after its payment if a file requests it."""


class Shop:
    """A copy of the example, after the guide's setup."""

    def __init__(self, directory, served):
        self.directory, self.served = directory, served
        shutil.copytree(EXAMPLE, directory, dirs_exist_ok=True)
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(directory),
            "BITNEXUS_TOKEN": served.tokens["admin"],
        }
        self.export, *setup, self.server = examples("examples/django.md", "sh")[0].splitlines()
        self.export = self.export.replace("http://127.0.0.1:8001", served.url)
        with served.ledger() as ledger:  # the reader may have followed the README on this cluster
            for name in ("bank", "ada"):
                ledger.open_account(name, currency="EUR", floor=None)
            ledger.transfer("bank", "ada", "100.00", "EUR", id="top-up-1")
        self.shell("bitnexus cluster upgrade")  # to the format with which `bitnexus up` starts
        self.shell("\n".join(setup))
        self.environment["BITNEXUS_TOKEN"] = served.tokens["pay"]
        with (directory / "shop/settings.py").open("a") as settings:
            settings.write(KILLER)

    def start(self, script, **options):
        command = ["bash", "-ec", f"{self.export}\n{script}"]
        return subprocess.Popen(command, cwd=self.directory, env=self.environment, **options)

    def shell(self, script, code=0):
        with self.start(script, stdout=subprocess.PIPE, text=True) as process:
            output = process.communicate()[0]
        assert code == process.returncode
        return output

    @contextmanager
    def serving(self):
        """Run the guide's gunicorn, and yield its address."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            line = self.server.replace("127.0.0.1:8080", f"fd://{listener.fileno()}")
            with self.start(f"exec {line.rstrip('&')}", pass_fds=[listener.fileno()]) as process:
                try:
                    yield f"127.0.0.1:{listener.getsockname()[1]}"
                finally:
                    process.terminate()

    def order_and_kill(self, address, moment):
        (self.directory / f"kill-{moment}").touch()
        url, form = f"http://{address}/orders/{uuid4()}", {"customer": 1, "total": "10.00"}
        with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
            httpx.post(url, data=form, trust_env=False, timeout=60)

    def state(self):
        """Return the statuses of the orders, and the sales."""
        with closing(sqlite3.connect(self.directory / "shop.db")) as db:
            rows = db.execute("SELECT status FROM shop_order ORDER BY pay_by").fetchall()
        with self.served.ledger() as ledger:
            return [status for (status,) in rows], ledger.account("shop:sales").balance


@pytest.fixture(scope="module")
def shop(tmp_path_factory, served):
    return Shop(tmp_path_factory.mktemp("shop"), served)


def test_the_guide_quotes_the_example():
    code = "".join(path.read_text() for path in EXAMPLE.rglob("*.py"))
    for block in examples("examples/django.md", "python"):
        assert any(textwrap.indent(block, " " * width) in code for width in (0, 4, 8)), block


def test_the_example_s_own_tests(shop):
    assert "Ran 5 tests" in shop.shell("python -m django test 2>&1")


def test_the_example_logs_a_slow_call(shop):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        call = f"import bitnexus; bitnexus.Ledger('{url}', timeout_s=1.5).account('bank')"
        output = shop.shell(f'python -m django shell -c "{call}" 2>&1', code=1)
    assert "slow call account: " in output


def test_the_guide_s_orders_have_the_printed_outcomes(shop):
    requests = examples("examples/django.md", "sh")[1]
    with shop.serving() as address:
        output = shop.shell(requests.replace("127.0.0.1:8080", address))
    assert re.findall(r"# (\w+)", requests) == output.split()


def test_workers_that_are_killed_between_the_two_writes_lose_no_order(shop):
    orders, sales = shop.state()
    with shop.serving() as address:
        for moment in ("before", "after", "after"):
            shop.order_and_kill(address, moment)
    assert ([*orders, *["pending"] * 3], sales + 20) == shop.state()
    (shop.directory / "kill-after").touch()
    shop.shell("exec python -m django complete_orders", code=-9)
    assert ([*orders, *["pending"] * 3], sales + 30) == shop.state()
    shop.shell("python -m django complete_orders")
    assert ([*orders, *["paid"] * 3], sales + 30) == shop.state()


def test_a_payment_inside_the_transaction_loses_the_order(shop):
    """The mistake that the guide warns of."""
    orders, sales = shop.state()
    views = shop.directory / "shop/views.py"
    safe = views.read_text()
    views.write_text(safe.replace("transaction.on_commit(lambda: pay(order))", "pay(order)"))
    try:
        with shop.serving() as address:
            shop.order_and_kill(address, "after")
    finally:
        views.write_text(safe)
    assert (orders, sales + 10) == shop.state()
