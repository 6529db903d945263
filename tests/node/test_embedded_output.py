"""An embedded node and `MemoryLedger` leave the application's standard output alone."""

import subprocess
import sys

from tests.house_rules import ROOT

APPLICATION = """
import asyncio, contextlib, logging, pathlib, sys
from bitnexus.testing import MemoryLedger
from tests.node.real_nodes import cluster_folders, start_all

async def main():
    async with contextlib.AsyncExitStack() as stack:
        configs = cluster_folders(pathlib.Path(sys.argv[1]), 1, initial_chain_format=3)
        (node,) = await start_all(stack, configs)
        print((await node.open_account("ada", currency="EUR", timeout_s=60)).balance)

logging.basicConfig(level=logging.INFO)
asyncio.run(main())
with MemoryLedger() as ledger:
    print(ledger.open_account("ada", currency="EUR").balance)
"""


def test_the_log_goes_to_the_logging_module(tmp_path):
    command = [sys.executable, "-c", APPLICATION, tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (0, "0.00\n0.00\n") == (done.returncode, done.stdout), done.stderr
    assert "INFO:bitnexus.raft:event=leader_elected" in done.stderr


def test_no_module_bypasses_get_logger():
    files = (ROOT / "node").rglob("*.py")
    assert ["log.py"] == [one.name for one in files if b"structlog.get_logger" in one.read_bytes()]
