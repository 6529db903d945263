"""The imports of a node before it serves, which delay every restart."""

import sys

import pytest

from bitnexus.node.runtime.node import Node
from bitnexus.node.system.aio import child_process
from tests.house_rules import ROOT
from tests.node.nowhere import NOWHERE
from tests.node.real_nodes import cluster_folders
from tests.support.subprocesses import run_captured

SUBMIT_TO_NOWHERE = f"""
import sys, bitnexus.cluster.cli.main as command
sys.argv[1:] = ["submit", "--user", "u", "--kind", "k", "--payload", '{{"amount": "1.00"}}']
sys.argv += ["--node", "http://{NOWHERE}", "--timeout", "0.01"]
try: command.main()
except SystemExit: pass
"""
HELP = """
import sys, bitnexus.cluster.cli.main as command
sys.argv[1:] = ["--help"]
try: command.main()
except SystemExit: pass
"""
STATUS_OF_NOWHERE = """
import sys, bitnexus.cluster.cli.main as command
sys.argv[1:] = ["status", "--node", "nowhere"]
try: command.main()
except SystemExit: pass
"""


@pytest.mark.parametrize(
    ("module", "later"),
    [
        # The index process starts first, and the servers' imports load concurrently.
        ("bitnexus.node.__main__", {"httptools", "httpx", "psycopg", "rich.console", "typer"}),
        ("bitnexus.node.index.process", {"asyncio", "psycopg", "structlog", "zmq"}),
    ],
)
def test_a_start_imports_no_more_than_it_needs(module, later):
    """Each of these imports would add 5 to 17% to the startup time."""
    program = f"import sys, {module}; print(*sys.modules)"
    imported = run_captured([sys.executable, "-c", program], cwd=ROOT, check=True)
    assert later.isdisjoint(imported.stdout.split())


@pytest.mark.parametrize(
    ("program", "later"),
    [
        # The client imports asyncio and TLS only at its first call.
        (
            "from bitnexus import Ledger, LedgerClient, NewTransaction, UnknownOutcomeError",
            {
                *("asyncio", "ssl", "httpx", "nacl", "zmq", "http.client", "random"),
                *(
                    "dataclasses",
                    "urllib.parse",
                    "bitnexus.consensus.block",
                    "bitnexus.node.protocol.totals",
                ),
                *("bitnexus.node.proofs.shapes", "bitnexus.node.client.calls.changes"),
            },
        ),
        (SUBMIT_TO_NOWHERE, {"nacl", "ctypes", "bitnexus.consensus.block", "bitnexus.storage"}),
        (HELP, {"bitnexus.cluster.cli.node_options", "asyncio", "pydantic"}),
        ("import bitnexus.cluster.cli.operations.status", {"httpx", "nacl", "rich", "pydantic"}),
        (
            STATUS_OF_NOWHERE,
            {"bitnexus.cluster.cli.accounts.accounts", "httpx", "nacl", "rich", "pydantic"},
        ),
    ],
)
def test_a_call_of_the_ledger_imports_no_more_than_it_needs(program, later):
    """Each of these imports takes longer than most commands do."""
    imported = run_captured(
        [sys.executable, "-c", f"{program}\nimport sys; print(*sys.modules)"], cwd=ROOT, check=True
    )
    assert set() == later & set(imported.stdout.split())


@pytest.mark.asyncio
async def test_the_rest_is_imported_while_the_index_process_starts(tmp_path, monkeypatch):
    """The imports must not precede it, although an existing chain is verified first."""
    order = []
    spawn = child_process.spawn

    def note(*arguments):
        order.append("index process")
        return spawn(*arguments)

    monkeypatch.setattr(child_process, "spawn", note)
    (config,) = cluster_folders(tmp_path, 1)
    for _ in range(2):
        async with Node(config, beside=lambda: order.append("the rest")):
            pass
    assert ["index process", "the rest"] * 2 == order
