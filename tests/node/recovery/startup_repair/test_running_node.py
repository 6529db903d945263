"""Damage to the open files of a node stops it, and the restart repairs them."""

import pytest

from bitnexus.node.protocol.outcomes import LedgerError, NodeFailedError
from bitnexus.node.recovery.startup_repair.at_start import prepare_restart
from bitnexus.node.runtime.node import Node
from bitnexus.storage.lmdb.pages import PageFile
from tests.node.probes import alarm_codes, record
from tests.node.real_nodes import cluster_folders
from tests.storage.chain_folder import set_lock_id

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
