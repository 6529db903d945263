"""A node whose disk fails exits and logs the cause, and the other nodes continue.

A file size limit makes writes fail without privileges, and strace makes fsync fail. Acknowledged
transactions must be on the other nodes, and on the failed node after its restart.
"""

import asyncio
import resource
import signal
import subprocess
from contextlib import closing

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.node.client.errors import LedgerClientError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedStoreError
from tests.node.real_nodes import cluster_folders, free_ports
from tests.programs import require_program
from tests.support.node_process import NodeProcess, configure
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio

TIMEOUT_S = 20.0
PAYLOAD = "x" * 50_000
FIRST_FAILURE = 12
"""Allows a start, an election and some blocks. Only the writer thread makes this many calls."""
OWN_SESSION = ("setsid",)
"""Linux divides the processors among sessions, so the test cannot starve a node under strace."""


class Member(NodeProcess):
    def __init__(self, directory):
        super().__init__(directory, prefix=OWN_SESSION)
        (port,) = free_ports(1)
        configure(directory, http_port=port)
        self.url = f"http://127.0.0.1:{port}"

    async def ended(self):
        """Wait for the exit, and return the exit code and the last log line."""
        code = await asyncio.to_thread(self.process.wait, TIMEOUT_S)
        return code, self.log.read_text(encoding="utf-8").splitlines()[-1]


@pytest.fixture
def members(tmp_path):
    """Three nodes that do not run yet."""
    found = [Member(config.data_dir) for config in cluster_folders(tmp_path, 3)]
    yield found
    for member in found:
        member.close()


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
    return next(one for one in members if one.directory.name == view.leader)


async def test_a_failed_write_stops_only_the_leader(members):
    """The leader logs the failed operation, path and cause, and catches up after a restart."""
    for member in members:
        member.start()
    leader = await leader_of(members)
    others = [one for one in members if one is not leader]
    size_bytes = (leader.directory / "chain" / "data.mdb").stat().st_size
    resource.prlimit(
        leader.process.pid, resource.RLIMIT_FSIZE, (size_bytes, resource.RLIM_INFINITY)
    )
    async with LedgerClient([leader.url], timeout_s=2, attempt_timeout_s=2) as ledger:
        with pytest.raises(LedgerClientError):
            await record(ledger, 50)
    code, last = await leader.ended()
    assert ExitCode.DISK_FAILED == code
    assert f"{leader.directory / 'chain'}: storage failed: " in last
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
    victim.prefix += (*strace, "-e", f"inject={inject}")
    for member in members:
        member.start()
    await until(victim.log.read_text)  # strace makes the imports slow
    receipts = []
    async with (
        asyncio.timeout(TIMEOUT_S),
        LedgerClient([one.url for one in others], timeout_s=TIMEOUT_S) as ledger,
    ):
        while victim.is_running:
            receipts += await record(ledger, 1)
        receipts += await record(ledger, 3)
    code, last = await victim.ended()
    assert ExitCode.DISK_FAILED == code, victim.log.read_text(encoding="utf-8")
    assert "storage failed: " in last
    assert "Input/output error" in last
    victim.prefix = OWN_SESSION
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
    data = victim.directory / "chain" / "data.mdb"
    with data.open("r+b") as file:
        file.truncate(2 * 4096)
    async with (
        asyncio.timeout(TIMEOUT_S),
        LedgerClient([one.url for one in others], timeout_s=TIMEOUT_S) as ledger,
    ):
        while victim.is_running:
            receipts += await record(ledger, 1)
    code, _ = await victim.ended()
    assert code in {-signal.SIGBUS, ExitCode.DISK_FAILED, ExitCode.LOST_CHAIN, ExitCode.FAILED}
    with pytest.raises(DamagedStoreError), closing(ChainStore.open(victim.directory / "chain")):
        pass
    victim.start()
    code, last = await victim.ended()
    assert ExitCode.LOST_CHAIN == code, last
    assert "bitnexus member replace node1" in last
    for member in others:
        await check(member, receipts)
