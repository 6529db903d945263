"""Backups of running nodes, and restores from them, with real sockets and disks."""

import asyncio
import shutil
import sys

import msgspec
import pytest

from bitnexus.consensus.block import transaction_id
from bitnexus.node.config import load_config
from bitnexus.node.runtime.node import Node
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.postgres.checkpoint import CheckpointStore
from tests.cluster.member_stage import Load
from tests.node.archive_stage import NEW_NODE, chain_of
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.storage.builders import ROOT
from tests.support.in_process_cluster import TIMEOUT_S, InProcessCluster, voters

pytestmark = pytest.mark.asyncio


async def bitnexus(*arguments, is_unconfirmed=False):
    """Run a command in a subprocess, because LMDB lets a process open a chain only once."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "bitnexus.cluster.cli.app", *map(str, arguments)),
        cwd=ROOT,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    _, errors = await process.communicate()
    assert (15 if is_unconfirmed else 0) == process.returncode, errors
    assert b"may lack" in errors if is_unconfirmed else b"" == errors


async def test_a_backup_under_load_makes_a_member_that_fetches_only_the_rest(tmp_path, monkeypatch):
    """The backup has every earlier receipt, and the restored node votes and has the same chain."""
    saved = {}

    def save(store, *, save=ChainStore.save, **what):
        indexes = saved.setdefault(store._environment.path, [])
        indexes += [block.index for block in what["blocks"]]
        save(store, **what)

    async with InProcessCluster(tmp_path / "cluster") as cluster:
        await cluster.start()
        async with Load(cluster) as load:
            for _ in range(100):
                await load.record()
            leader = await cluster.leader()
            follower = next(name for name in cluster.nodes if name != leader)
            await back_up_running_node(cluster, follower, tmp_path / "b")
        backup = chain_of(tmp_path / "b")
        monkeypatch.setattr(ChainStore, "save", save)
        await cluster.join("node4", tmp_path / "b")
        await load.record()
        node = cluster.nodes["node4"]
        indexes = saved[node.config.chain_dir]
        assert [*range(len(backup), len(backup) + len(indexes))] == indexes
        assert backup == [(await node.block(index)).encode() for index in range(len(backup))]
        await cluster.check(load.receipts)


async def back_up_running_node(cluster, name, output):
    """Back up a running node, and assert that the backup has its committed blocks."""
    node = cluster.nodes[name]
    before = node._parts.stores.chain.hard_state.commit_index
    # An embedded node has no HTTP server that could confirm that it is current.
    source = ("--data-dir", node.config.data_dir)
    await bitnexus("backup", *source, "--output", output, is_unconfirmed=True)
    assert len(chain_of(output)) > before > 0
    assert node.applied_index > before


@pytest.fixture
def checkpointed(monkeypatch):
    """Return a queue that receives the last block index of each append to PostgreSQL."""
    queue = asyncio.Queue()

    async def append(store, blocks, *, append=CheckpointStore.append):
        await append(store, blocks)
        queue.put_nowait(blocks[-1].index)

    monkeypatch.setattr(CheckpointStore, "append", append)
    return queue


@pytest.mark.postgres
async def test_a_cluster_that_lost_every_chain_recovers_from_postgresql_and_one_key(
    tmp_path, database, checkpointed
):
    """Every checkpointed block survives, and the old members' keys are no longer valid."""
    async with InProcessCluster(tmp_path / "cluster") as cluster:
        config = cluster.configs["node1"]
        cluster.configs["node1"] = msgspec.structs.replace(config, postgres_dsn=database)
        await cluster.start()
        load = Load(cluster)
        for _ in range(10):
            await load.record()
        height = await cluster.same_height()
        async with asyncio.timeout(TIMEOUT_S):
            while await checkpointed.get() < height:
                pass
        await cluster.stop(*list(cluster.nodes))
        chain = chain_of(config.data_dir)[: height + 1]
        for lost in cluster.configs.values():
            shutil.rmtree(lost.chain_dir)
        restored = tmp_path / "n7"
        arguments = ("--data-dir", restored, *NEW_NODE)
        await bitnexus("checkpoint", "restore", "--postgres", database, *arguments)
        assert chain == chain_of(restored)[: height + 1]
        await check_standalone_reads(restored, load)
        # The copy is written, although a node has run there and is now stopped.
        assert 15 == run("backup", "--data-dir", restored, "--output", tmp_path / "b").code
        text = f'name = "node1"\nhttp_port = {free_ports(1)[0]}\n'
        (config.data_dir / "node.toml").write_text(text)
        source = ("--data-dir", config.data_dir, "--from-backup", tmp_path / "b")
        assert 0 == run("node", "recover", "--unsafe", "--yes", *source).code
        cluster.configs["node1"] = config
        await cluster.start("node1")
        await load.record()
        await cluster.join("node5", tmp_path / "b")
        await load.record()
        assert 2 == len(voters(cluster.nodes["node1"]))
        await cluster.check(load.receipts)


async def check_standalone_reads(folder, load):
    """Assert that a restored node without a cluster serves its chain and has no leader."""
    async with Node(load_config(folder)) as node:
        height = len(load.receipts)
        rows = await node.history("user0", after=None, limit=height, newest_first=False)
        assert [*load.receipts] == [transaction_id(row.transaction) for row in rows]
        assert node.status().leader is None
