"""A node whose disk fails exits and logs the cause, and the other nodes continue.

A file size limit makes writes fail without privileges, and strace makes fsync fail. Acknowledged
transactions must be on the other nodes, and on the failed node after its restart.
"""

import asyncio
import resource
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from bitnexus.node.client.ledger import LedgerClient, LedgerClientError
from bitnexus.node.config import NODE_FILE, dump_toml
from bitnexus.node.process.errors import ExitCode
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedStoreError
from tests.node.real_nodes import cluster_folders, free_ports
from tests.programs import require_program
from tests.storage.builders import ROOT

pytestmark = pytest.mark.asyncio

TIMEOUT_S = 20.0
PAYLOAD = "x" * 50_000
FIRST_FAILURE = 12
"""Allows a start, an election and some blocks. Only the writer thread makes this many calls."""


class Member:
    """An unsupervised node process, whose exit code the test can read."""

    def __init__(self, folder, http_port):
        self.folder = folder
        self.url = f"http://127.0.0.1:{http_port}"
        self.log = folder.parent / f"{folder.name}.log"
        self.process = None
        (folder / NODE_FILE).write_text(dump_toml({"name": folder.name, "http_port": http_port}))

    def start(self, under=()):
        """Start the node, optionally under another program."""
        command = [*under, sys.executable, "-m", "bitnexus.node", "--data-dir", str(self.folder)]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(command, cwd=ROOT, stderr=log, start_new_session=True)

    async def ended(self):
        """Wait for the exit, and return the exit code and the last log line."""
        code = await asyncio.to_thread(self.process.wait, TIMEOUT_S)
        return code, self.log.read_text(encoding="utf-8").splitlines()[-1]

    def kill(self):
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()


@pytest.fixture
def members(tmp_path):
    """Three nodes that do not run yet."""
    configs = cluster_folders(tmp_path, 3)
    found = [
        Member(config.data_dir, port) for config, port in zip(configs, free_ports(3), strict=True)
    ]
    yield found
    for member in found:
        member.kill()


@pytest.fixture
def strace():
    """Return the strace command that can inject fsync failures, or skip the test."""
    require_program("strace")
    command = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync"]
    tried = subprocess.run([*command, "true"], capture_output=True, check=False)
    if tried.returncode:
        pytest.skip(f"strace does not work here: {tried.stderr.decode().strip()}")
    return command


async def record(ledger, count):
    """Record large transactions, one after the other."""
    return [
        await ledger.record_transaction(user_id="ada", kind="note", payload=PAYLOAD)
        for _ in range(count)
    ]


async def check(member, receipts):
    """Assert that a linearizable read at `member` returns every acknowledged transaction."""
    async with LedgerClient([member.url], timeout_s=TIMEOUT_S) as ledger:
        recorded = [row.id async for row in ledger.transactions("ada")]  # more than a page holds
    assert {receipt.id for receipt in receipts} <= set(recorded)
    assert len(recorded) == len(set(recorded))


async def leader_of(members):
    async with LedgerClient([one.url for one in members], timeout_s=TIMEOUT_S) as ledger:
        await record(ledger, 1)
        view = await ledger.cluster()
    return next(one for one in members if one.folder.name == view.leader)


async def test_a_failed_write_stops_only_the_leader(members):
    """The leader logs the failed operation, path and cause, and catches up after a restart."""
    for member in members:
        member.start()
    leader = await leader_of(members)
    others = [one for one in members if one is not leader]
    size_bytes = (leader.folder / "chain" / "data.mdb").stat().st_size
    resource.prlimit(leader.process.pid, resource.RLIMIT_FSIZE, (size_bytes, -1))
    async with LedgerClient([leader.url], timeout_s=2, attempt_timeout_s=2) as ledger:
        with pytest.raises(LedgerClientError):
            await record(ledger, 50)
    code, last = await leader.ended()
    assert ExitCode.DISK_FAILED == code
    assert f"{leader.folder / 'chain'}: storage failed: " in last
    assert "File too large" in last
    async with LedgerClient([one.url for one in others], timeout_s=TIMEOUT_S) as ledger:
        receipts = await record(ledger, 5)
    leader.start()
    for member in members:
        await check(member, receipts)


async def test_an_fsync_that_fails_ends_the_node_and_is_not_tried_again(members, strace):
    """A retry could succeed although the kernel has dropped the dirty pages."""
    victim, *others = members
    inject = f"fdatasync:error=EIO:when={FIRST_FAILURE}"  # fails only this call
    victim.start([*strace, "-e", f"inject={inject}"])
    for member in others:
        member.start()
    receipts = []
    async with (
        asyncio.timeout(TIMEOUT_S),
        LedgerClient([one.url for one in others], timeout_s=TIMEOUT_S) as ledger,
    ):
        while victim.process is not None and victim.process.poll() is None:
            receipts += await record(ledger, 1)
        receipts += await record(ledger, 3)
    code, last = await victim.ended()
    assert ExitCode.DISK_FAILED == code, victim.log.read_text(encoding="utf-8")
    assert "storage failed: " in last
    assert "Input/output error" in last
    victim.start()
    for member in members:
        await check(member, receipts)


async def test_a_file_cut_off_under_a_node_ends_it_and_is_found_at_the_start(members):
    """Reading past the end raises SIGBUS, and the next start reports the truncation."""
    for member in members:
        member.start()
    async with LedgerClient([one.url for one in members], timeout_s=TIMEOUT_S) as ledger:
        receipts = await record(ledger, 5)
    victim, *others = members
    data = victim.folder / "chain" / "data.mdb"
    with data.open("r+b") as file:
        file.truncate(2 * 4096)
    async with (
        asyncio.timeout(TIMEOUT_S),
        LedgerClient([one.url for one in others], timeout_s=TIMEOUT_S) as ledger,
    ):
        while victim.process is not None and victim.process.poll() is None:
            receipts += await record(ledger, 1)
    code, _ = await victim.ended()
    assert code in {-signal.SIGBUS, ExitCode.DISK_FAILED, ExitCode.LOST_CHAIN, ExitCode.FAILED}
    with pytest.raises(DamagedStoreError), closing(ChainStore.open(victim.folder / "chain")):
        pass
    victim.start()
    code, last = await victim.ended()
    assert ExitCode.LOST_CHAIN == code, last
    assert "bitnexus member replace node1" in last
    for member in others:
        await check(member, receipts)
