"""Damage to the open files of a node stops it, and the restart repairs them."""

from uuid import UUID

import pytest

from bitnexus.consensus.block import transaction_id
from bitnexus.node.protocol.outcomes import LedgerError, NodeFailedError
from bitnexus.node.recovery.startup_repair.at_start import prepare_restart
from bitnexus.node.runtime.node import Node
from bitnexus.storage.lmdb.pages import PageFile
from tests.node.probes import alarm_codes, record
from tests.node.real_nodes import cluster_folders
from tests.node.recovery.disk_faults.faults import LAST_PAGE_OFFSET
from tests.node.recovery.startup_repair.stage import quiet, write_chains
from tests.storage.chain_folder import set_lock_id
from tests.support.http_servers import http_api, http_client

pytestmark = pytest.mark.asyncio


async def expect_repair(config, damage):
    async with Node(config) as node:
        receipt = await record(node)
        damage()
        with pytest.raises((LedgerError, NodeFailedError)):
            await record(node)
    assert prepare_restart(config, node.failed)
    async with Node(config) as node:
        await record(node)
        assert (await node.receipt_status(receipt.id)).receipt == receipt
        assert alarm_codes(node) == []


async def test_a_damaged_lock_file_is_reset_without_a_rebuild(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    await expect_repair(config, lambda: set_lock_id(config.chain_dir, lambda last: last - 2))
    assert not (config.data_dir / "chain.damaged").exists()


async def test_a_zeroed_meta_sector_is_repaired_as_on_a_stopped_node(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)

    def zero_sector():
        pages = PageFile(config.chain_dir)
        with (config.chain_dir / "data.mdb").open("r+b") as file:
            file.seek(pages.newest_meta().transaction % 2 * pages.page_bytes)
            file.write(bytes(512))

    await expect_repair(config, zero_sector)


@pytest.mark.parametrize("is_zeroed", [True, False])
async def test_a_read_of_a_damaged_index_gets_503_and_stops_the_node(tmp_path, is_zeroed):
    """The fault zeroes the root of the main database, or flips a high bit of the last page."""
    (config,) = cluster_folders(tmp_path, 1)
    (block,) = write_chains([config], [("ada", 1)])
    record_id = UUID(bytes=transaction_id(block.transactions[0]))
    async with Node(quiet(config)) as node, http_api(node) as api, http_client(api.url) as client:
        await node.read_barrier(timeout_s=120)
        await node._parts.stores.indexer.close()  # its next write could find the damage first
        pages = PageFile(config.index_dir)
        meta = pages.newest_meta()
        with (config.index_dir / "data.mdb").open("r+b") as file:
            if is_zeroed:
                file.seek(meta.root * pages.page_bytes)
                file.write(bytes(pages.page_bytes))
            else:
                file.seek(meta.transaction % 2 * pages.page_bytes + LAST_PAGE_OFFSET + 5)
                file.write(b"\4")
        for path in ("/metrics", f"/api/v1/ledger/receipts/{record_id}"):
            response = await client.get(path)
            assert response.status_code == 503, response.text
    assert prepare_restart(config, node.failed)
    assert not config.index_dir.exists()
