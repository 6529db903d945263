"""Each outcome of a single disk fault, on three real nodes."""

import asyncio
import os
from contextlib import ExitStack, closing
from random import Random

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.block import Sealer, encode_transaction
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.protocol.input.uuid7 import uuid7
from bitnexus.storage.lmdb.pages import PageFile, Tree
from tests.node.real_nodes import free_ports
from tests.node.recovery.startup_repair.stage import written
from tests.storage.chain_folder import append, key_of, open_store
from tests.support.node_process import NodeProcess, configure
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.asyncio

RECORDS = 80
PAGE_BYTES = 4096
LARGE_BYTES = 300 << 20
"""A start checks only some pages of such a file. The test extends the file with a hole."""


class Member(NodeProcess):
    def __init__(self, config):
        super().__init__(config.data_dir)
        (port,) = free_ports(1)
        configure(config.data_dir, http_port=port, scrub_mb_per_s=0)
        self.url, self.file = f"http://127.0.0.1:{port}", config.chain_dir / "data.mdb"
        os.truncate(self.file, LARGE_BYTES)

    def write(self, offset, data):
        with self.file.open("r+b") as file:
            os.pwrite(file.fileno(), data, offset)

    def leaf(self, database, position):
        """Return the offset and the content of the first or the last leaf of a sub-database."""
        pages = PageFile(self.file.parent)
        tree = Tree.decode(pages.find(pages.newest_meta().root, (database,)))
        start = pages.below(tree.root)[position] * PAGE_BYTES
        return start, pages.raw[start : start + PAGE_BYTES]

    async def record(self):
        async with LedgerClient([self.url], timeout_s=TIMEOUT_S) as ledger:
            return await ledger.record_transaction(user_id="ada", kind="note", payload="new")

    async def ids(self):
        async with LedgerClient([self.url], timeout_s=TIMEOUT_S) as ledger:
            return [row.id async for row in ledger.transactions("ada")]

    def has_logged(self, event):
        return f"event={event}" in self.log.read_text()


@pytest.fixture
def members(tmp_path):
    """Three stopped nodes with equal chains and without a scrubber."""
    configs, _ = written(tmp_path, 3, RECORDS)
    with ExitStack() as stack:
        found = [Member(config) for config in configs]
        for member in found:
            stack.callback(member.close)
        yield found


async def start(*members):
    for member in members:
        member.start()
    for member in members:
        await asyncio.to_thread(member.wait_ready)


async def expect_equal_books(members):
    receipt = await members[0].record()
    ids = await members[1].ids()
    assert len(ids) > RECORDS
    assert ids[0] == receipt.id
    assert await members[0].ids() == ids


async def test_a_lost_meta_page_loses_no_acknowledged_record(members):
    """Two nodes have saved a record. One of them loses that write, and the other stays down."""
    follower, record_id = members[1], uuid7()
    raw = encode_transaction(transaction_id=record_id.bytes, user_id="ada", kind="note", payload=1)
    key = load_identity(members[0].directory / "identity.key").signing_key
    with closing(open_store(follower.file.parent)) as chain:
        sealer = Sealer(key, chain.cluster_id, Random(0))
        block = sealer.seal(chain.tip(chain.last_index), term=1, transactions=[raw], wall_us=0)
        append(chain)  # the first save after an open has two writes
        metas = PageFile(follower.file.parent).raw[: 2 * PAGE_BYTES]
        append(chain, block)
    follower.write(0, metas)

    await start(follower, members[2])
    assert str(record_id) in await members[2].ids()
    assert follower.has_logged("last_write_repeated")
    assert not follower.has_logged("chain_damaged")


@pytest.mark.parametrize("fault", ["row count", "key"])
async def test_a_damaged_last_page_is_rebuilt_at_the_start(members, fault):
    if fault == "row count":
        offset, page = members[0].leaf(b"headers", -1)
        members[0].write(offset + 12, bytes([page[12] - 2]))
    else:
        offset, page = members[0].leaf(b"bodies", -1)
        members[0].write(offset + page.rindex(key_of(RECORDS + 1)) + 4, b"\1")
    await start(*members)
    assert members[0].has_logged("chain_rebuilt")
    await expect_equal_books(members)


async def test_a_damaged_old_page_is_rebuilt_after_a_restart(members):
    offset, _ = members[0].leaf(b"bodies", 1)
    members[0].write(offset, bytes(512))
    await start(*members)
    assert not members[0].has_logged("chain_damaged")
    assert len(await members[0].ids()) == RECORDS, "the client retries during the repair"
    assert members[0].has_logged("node_starts_again_to_heal")
    assert members[0].has_logged("chain_rebuilt")
    await expect_equal_books(members)


async def test_a_block_that_only_the_backup_reads_is_repaired_in_place(members, tmp_path):
    """Each node has another damaged block, so the leader has one."""
    for position, member in enumerate(members, 1):
        configure(member.directory, backup_repository=str(tmp_path / "b"), backup_interval_s=1)
        offset, page = member.leaf(b"bodies", position)
        member.write(offset + page.index(b"m" * 99), b"M")
    await start(*members)
    await until(lambda: any(member.has_logged("backup_resumed") for member in members))
    assert any(member.has_logged("block_repaired") for member in members)
    assert not any(member.has_logged("chain_rebuilt") for member in members)


async def test_a_file_without_its_last_write_never_votes_again(members):
    os.truncate(members[0].file, 2 * PAGE_BYTES)
    members[0].start()
    await start(*members[1:])
    assert await asyncio.to_thread(members[0].process.wait, TIMEOUT_S) == ExitCode.LOST_CHAIN
    assert "member replace" in members[0].log.read_text()
    await expect_equal_books(members[1:])
