"""Blocks that no member still has are restored from the backup repository."""

import shutil

import msgspec
import pytest

from bitnexus.node.recovery.startup_repair import at_start
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.files.damaged_blocks import load_damaged
from bitnexus.storage.errors import DamagedBlockError
from tests.node.cli_stage import run
from tests.node.real_nodes import cluster_folders
from tests.node.recovery.repository.stage import back_up
from tests.node.recovery.startup_repair.stage import damage, quiet, record
from tests.support.waiting import until


@pytest.mark.asyncio
@pytest.mark.parametrize("is_needed_at_start", [False, True])
async def test_a_damaged_block_is_restored(tmp_path, monkeypatch, is_needed_at_start):
    monkeypatch.setattr(at_start, "ARCHIVE_S", 0.0)
    config = quiet(cluster_folders(tmp_path, 1)[0])
    async with Node(config) as node:
        index = (await record(node, 6))[2]
        block = await node.block(index)
    (config.data_dir / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')
    back_up(config.data_dir, repository := tmp_path / "repository")
    damage(config, "bodies", [index])
    if is_needed_at_start:
        shutil.rmtree(config.index_dir)
    async with Node(msgspec.structs.replace(config, backup_repository=str(repository))) as node:
        if not is_needed_at_start:
            with pytest.raises(DamagedBlockError):
                await node.block(index)
            await until(lambda: node.metrics["blocks_repaired_total"] == 1)
        assert block.encode() == (await node.block(index)).encode()


@pytest.mark.asyncio
async def test_a_deferred_recovery_warns_until_the_block_is_restored(tmp_path):
    config = quiet(cluster_folders(tmp_path, 1)[0])
    async with Node(config) as node:
        index = (await record(node, 6))[2]
    (config.data_dir / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')
    back_up(config.data_dir, repository := tmp_path / "repository")
    damage(config, "bodies", [index])
    plan = ("node", "recover", "--unsafe", "--defer-audit", "--data-dir", config.data_dir)
    async with Node(config) as node:
        with pytest.raises(DamagedBlockError):
            await node.block(index)
        await until(lambda: load_damaged(config.data_dir))
    assert "reported DAMAGED" in run(*plan).stderr
    async with Node(msgspec.structs.replace(config, backup_repository=str(repository))) as node:
        with pytest.raises(DamagedBlockError):
            await node.block(index)
        await until(lambda: node.metrics["blocks_repaired_total"] == 1)
    assert "DAMAGED" not in run(*plan).stderr
