"""Blocks that no member still has are restored from PostgreSQL."""

import asyncio
import shutil
from types import SimpleNamespace

import msgspec
import psycopg
import pytest

from bitnexus.node.protocol.outcomes import NodeFailedError
from bitnexus.node.recovery.copies import postgres, repair
from bitnexus.node.recovery.startup_repair import at_start
from bitnexus.node.runtime.disk import damage as repairs
from bitnexus.node.runtime.node import Node
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.postgres.read import stored_block
from tests.node.real_nodes import cluster_folders
from tests.node.recovery.startup_repair.stage import (
    DEADLINE_S,
    damage,
    quiet,
    record,
    rows_of,
    written,
)
from tests.storage.postgres.copies import copy_blocks
from tests.support.waiting import until

pytestmark = pytest.mark.postgres


def only_postgres(dsn):
    return SimpleNamespace(postgres_dsn=dsn, backup_repository=None)


async def archived(tmp_path, dsn):
    """The stopped only member of a cluster, with recorded and checkpointed blocks."""
    config = quiet(cluster_folders(tmp_path, 1)[0])
    config = msgspec.structs.replace(config, postgres_dsn=dsn)
    async with Node(config) as node:
        indexes = await record(node, 6)
        await until(lambda: node.metrics["checkpointed_index"] >= indexes[-1])
    return config, indexes


@pytest.mark.asyncio
async def test_running_node_restores_a_damaged_block_from_postgresql(tmp_path, database):
    config, indexes = await archived(tmp_path, database)
    before = rows_of(config)
    damage(config, "bodies", indexes[1:2])
    damage(config, "headers", indexes[3:4])
    async with Node(config) as node:
        for bad in (indexes[1], indexes[3]):
            with pytest.raises(DamagedBlockError):
                await node.block(bad)
        await until(lambda: node.metrics["blocks_repaired_total"] == 2)
        assert node.alarms == ()
    for name, rows in before.items():
        assert dict(rows).items() <= dict(rows_of(config)[name]).items(), name


@pytest.mark.asyncio
async def test_startup_restores_the_blocks_it_needs_from_postgresql(
    tmp_path, database, monkeypatch
):
    """An index rebuild needs every block before the node can participate."""
    config, indexes = await archived(tmp_path, database)
    damage(config, "bodies", indexes[1:3])
    shutil.rmtree(config.index_dir)
    monkeypatch.setattr(at_start, "ARCHIVE_S", 0.0)
    async with Node(config) as node:
        await node.read_barrier(timeout_s=10)
        rows = await node.history("ada", after=None, limit=99, newest_first=False)
        assert indexes == [row.place.index for row in rows]


@pytest.mark.asyncio
async def test_a_hung_copy_does_not_delay_a_stop_during_startup(tmp_path, monkeypatch):
    (config,), indexes = written(tmp_path, 1, 3)
    damage(config, "bodies", indexes[:1])
    shutil.rmtree(config.index_dir)
    asked = asyncio.Event()

    async def hang(*_):
        asked.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(at_start, "read_copies", hang)
    monkeypatch.setattr(at_start, "ARCHIVE_S", 0.0)
    node = Node(config)
    starting = asyncio.create_task(node.start())
    async with asyncio.timeout(DEADLINE_S):
        await asked.wait()
        await node.stop()
        with pytest.raises(NodeFailedError, match="stopped during startup"):
            await starting


@pytest.mark.asyncio
async def test_a_forged_row_in_postgresql_repairs_nothing(tmp_path, database, monkeypatch):
    """Only the identical block is accepted, from any source."""
    asked = []

    async def note(store, index):
        asked.append(index)
        return await stored_block(store, index)

    monkeypatch.setattr(postgres, "stored_block", note)
    monkeypatch.setattr(repairs, "ARCHIVE_PAUSE_S", 0.01)
    monkeypatch.setattr(repairs, "ARCHIVE_RETRY_S", 0.0)
    config, indexes = await archived(tmp_path, database)
    bad = indexes[2]
    damage(config, "bodies", [bad])
    with psycopg.connect(database) as connection:
        connection.execute(
            "UPDATE bitnexus.transactions SET raw = set_byte(raw, 30, 0) WHERE block_index = %s",
            (bad,),
        )
    async with Node(config) as node:
        with pytest.raises(DamagedBlockError):
            await node.block(bad)
        await until(lambda: len(asked) > 2)
        assert any("PostgreSQL" in alarm for alarm in node.alarms)
        with pytest.raises(DamagedBlockError):
            await node.block(bad)


@pytest.mark.asyncio
async def test_a_forged_row_in_postgresql_hides_no_other_block(tmp_path, database):
    """The intact blocks after the forged block are still restored."""
    config, indexes = await archived(tmp_path, database)
    bad, sound = indexes[1], indexes[4]
    damage(config, "bodies", [bad, sound])
    with psycopg.connect(database) as connection:
        connection.execute(
            "UPDATE bitnexus.blocks SET hash = set_byte(hash, 3, get_byte(hash, 3) # 1) "
            "WHERE index = %s",
            (bad,),
        )
    async with Node(config) as node:
        for index in (bad, sound):
            with pytest.raises(DamagedBlockError):
                await node.block(index)
        await until(lambda: node.metrics["blocks_repaired_total"] == 1)
        assert sound == (await node.block(sound)).index
        with pytest.raises(DamagedBlockError):
            await node.block(bad)


@pytest.mark.asyncio
async def test_read_from_a_hung_postgresql_ends(database, chain, monkeypatch):
    """Otherwise the node would never try the backup repository, or its peers during a start."""
    monkeypatch.setattr(repair, "BLOCK_TIMEOUT_S", 0.2)
    await copy_blocks(database, chain.blocks)
    offered = []
    with psycopg.connect(database) as connection:
        connection.execute("LOCK bitnexus.blocks")
        async with asyncio.timeout(15):
            await repair.read_copies(
                only_postgres(database), chain.blocks[0].hash, [0], offered.append
            )
    assert [] == offered


@pytest.mark.asyncio
async def test_each_block_from_postgresql_has_its_own_timeout(database, chain, monkeypatch):
    chain.grow(blocks=3)
    await copy_blocks(database, chain.blocks)
    loop, offered = asyncio.get_running_loop(), []
    real_time = loop.time
    step_s = 0.6 * repair.BLOCK_TIMEOUT_S

    async def slow_read(store, index):
        monkeypatch.setattr(loop, "time", lambda: real_time() + (index + 1) * step_s)
        return await stored_block(store, index)

    monkeypatch.setattr(postgres, "stored_block", slow_read)
    await repair.read_copies(
        only_postgres(database), chain.blocks[0].hash, range(4), offered.append
    )
    assert [0, 1, 2, 3] == [block.index for block in offered]
