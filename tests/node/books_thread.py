"""Runs one node of `books_stage` on its own thread, for blocking clients and commands.

A single node cannot lose its leadership on a busy machine.
"""

import itertools
import shlex

import pytest

from bitnexus import Ledger
from bitnexus.testing import MemoryLedger
from tests.node.books_stage import TOKENS, served_books
from tests.node.cli_stage import run
from tests.support.loop_thread import LoopThread

_NUMBERS = itertools.count()


class Served:
    """The URL of the node, and the tokens of `books_stage`."""

    def __init__(self, books):
        self.url = books.url
        self.tokens = books.tokens

    def ledger(self, token="admin", **options):  # noqa: S107 - a name
        return Ledger(self.url, token=self.tokens[token], **options)

    def open(self):
        """Open a bank, Ada with 100.00 EUR and a shop, and return their new names."""
        number = next(_NUMBERS)
        bank, ada, shop = (f"{name}-{number}" for name in ("bank", "ada", "shop"))
        with self.ledger() as ledger:
            for name in (bank, ada, shop):
                ledger.open_account(name, currency="EUR", floor=None if name == bank else 0)
            ledger.transfer(bank, ada, "100", "EUR")
        return bank, ada, shop


class InMemory(Served):
    """An in-memory ledger with the tokens of `books_stage`."""

    def __init__(self):
        self._ledger = MemoryLedger()

    def ledger(self, token="admin", **options):  # noqa: S107 - a name
        rights, users = TOKENS[token]
        return self._ledger.client(may=rights, users=users, **options)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    yield from _serve(tmp_path_factory)


@pytest.fixture(scope="module", params=["cluster", "memory"])
def real_or_memory(request, tmp_path_factory):
    """Run each test against the cluster and in memory. Import it under the name `served`."""
    yield from _serve(tmp_path_factory) if request.param == "cluster" else [InMemory()]


def _serve(tmp_path_factory):
    with LoopThread() as thread:
        yield Served(thread.enter(served_books(tmp_path_factory.mktemp("books"), size=1)))


@pytest.fixture
def node_log(tmp_path, monkeypatch):
    """The file node1.log, which receives each audit line without a delay."""
    with (tmp_path / "node1.log").open("w", encoding="utf-8", buffering=1) as stream:
        monkeypatch.setattr(
            "bitnexus.node.runtime.reporting.audit_log.current_queue", lambda: stream
        )
        yield tmp_path / "node1.log"


@pytest.fixture
def command(served):
    """Run a command line, and check its exit code."""

    def run_line(line, code=0, token="admin"):  # noqa: S107 - a name
        environment = {"BITNEXUS_NODES": served.url, "BITNEXUS_TOKEN": served.tokens[token]}
        result = run(*shlex.split(line, comments=True), env=environment)
        assert code == result.code, result.stderr
        return result

    return run_line
