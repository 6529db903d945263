"""A real node reports deleted, replaced and outdated stores, and is ready only when caught up."""

import asyncio
import re
import shutil
from contextlib import AsyncExitStack

import httpx
import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.config import ConfigError
from bitnexus.node.index.process_handle import IndexerFailedError
from bitnexus.node.keys.identity import IdentityError
from bitnexus.node.process import run
from bitnexus.node.protocol.outcomes import NodeFailedError, RefusedError
from bitnexus.node.recovery.startup_repair.at_start import prepare_restart
from bitnexus.node.runtime.monitors import halt_guard
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.parts import core
from bitnexus.storage.errors import IndexMismatchError
from tests.node.probes import alarm_codes, record
from tests.node.real_nodes import cluster_folders, free_ports, start_all
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


def delete_file(store):
    (store / "data.mdb").unlink()


def replace_file(store):
    shutil.copy(store / "data.mdb", store / "copy").replace(store / "data.mdb")


@pytest.mark.parametrize("lose", [delete_file, replace_file, shutil.rmtree])
async def test_no_write_into_a_lost_chain_file_is_acknowledged_and_the_file_is_rescued(
    tmp_path, lose
):
    (config,) = cluster_folders(tmp_path, 1)
    async with Node(config) as node:
        receipt = await record(node)
        await node._parts.core.loop._disk_space.close()  # only the save can notice the loss
        lose(config.chain_dir)
        write = asyncio.create_task(record(node))
        await until(lambda: node.obstacle or write.done())
        assert (["CORRUPT"], False) == (alarm_codes(node), node.ready)
        config.chain_dir.mkdir(exist_ok=True)
        shutil.copy(re.search(r"/proc/\S+", node.obstacle)[0], config.chain_dir / "data.mdb")
    with pytest.raises(RefusedError):
        await write
    (config.data_dir / "alarms/CORRUPT").unlink()
    async with Node(config) as node:
        await record(node)
        assert (receipt.block_hash, []) == (
            (await node.block(receipt.index)).hash,
            alarm_codes(node),
        )


async def test_no_write_into_a_chain_file_that_was_overwritten_in_place_is_acknowledged(node):
    file = node.config.chain_dir / "data.mdb"
    await record(node)
    old = file.read_bytes()
    receipt = await record(node)
    await until(lambda: node.metrics["indexed_index"] >= receipt.index)
    await node._parts.stores.indexer.close()  # its scrubber could notice the loss first
    with file.open("r+b") as stream:
        stream.write(old)
    write = asyncio.create_task(record(node))
    await until(lambda: node.obstacle or write.done())
    assert "overwritten with an older copy" in node.obstacle
    await node.stop()
    with pytest.raises(RefusedError):
        await write


async def test_idle_node_notices_a_replaced_chain_file_and_stays_corrupt_after_a_restart(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    async with Node(config) as node:
        await record(node)
        replace_file(config.chain_dir)
        await until(lambda: node.obstacle)
    async with Node(config) as node:
        assert ["CORRUPT"] == alarm_codes(node)
        with pytest.raises(RefusedError, match=r"deleted or replaced.*alarms/CORRUPT"):
            await record(node)


@pytest.mark.parametrize("lose", [delete_file, replace_file, shutil.rmtree])
async def test_lost_index_file_is_rebuilt(tmp_path, lose):
    (config,) = cluster_folders(tmp_path, 1)
    async with Node(config) as node:
        receipt = await record(node)
        lose(config.index_dir)
        with pytest.raises(NodeFailedError, match="deleted or replaced"):
            await node.wait_ended()
    assert "/proc/" not in str(node.failed)
    assert prepare_restart(config, node.failed)
    async with Node(config) as node:
        await node.read_barrier(timeout_s=120)
        assert (receipt, []) == ((await node.receipt_status(receipt.id)).receipt, alarm_codes(node))


async def test_node_keeps_a_deleted_chain_open_if_its_index_fails_first(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    async with Node(config) as node:
        await record(node)
        await node._parts.core.loop._disk_space.close()
        shutil.rmtree(config.data_dir)
        node.fail(IndexerFailedError("the index is gone"))
        assert (None, ["CORRUPT", "DISKFAULT"]) == (node.failed, alarm_codes(node))
        shutil.copy(re.search(r"/proc/\S+", node.obstacle)[0], tmp_path / "rescued")


async def test_process_keeps_a_chain_open_that_is_deleted_during_a_restart(tmp_path, monkeypatch):
    (config,), asked = cluster_folders(tmp_path, 1), asyncio.Event()
    (port,) = free_ports(1)
    config = replace(config, http_port=port)

    async def delete_slowly(node, *_):
        await record(node)
        await node.stop()
        return IndexMismatchError("its file was deleted")

    monkeypatch.setattr(run, "_stop_asked", lambda: asked)
    monkeypatch.setattr(run, "_serve_started", delete_slowly)
    monkeypatch.setattr(run, "prepare_restart", lambda *_: not shutil.rmtree(config.data_dir))
    with capture_logs() as logs:
        serving = asyncio.create_task(run._serve(config, Credentials(config)))
        await until(lambda: serving.done() or any("advice" in line for line in logs))
    shutil.copy(re.search(r"/proc/\S+", logs[-1]["advice"])[0], tmp_path / "data.mdb")
    assert b"ada" in (tmp_path / "data.mdb").read_bytes()
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=120) as client:
        assert {"status": "live"} == (await client.get("/livez")).raise_for_status().json()
        assert 503 == (await client.get("/readyz")).status_code
        refusal = await client.post("/api/v1/ledger/transfers", content=bytes(1 << 20))
        assert "waits for the rescue" in refusal.json()["detail"]
    asked.set()
    with pytest.raises((OSError, ConfigError, IdentityError)):
        await serving


@pytest.mark.parametrize("retry_s", [0.01, 1_000])
async def test_alarm_is_saved_when_the_disk_allows_it(tmp_path, monkeypatch, retry_s):
    """A later retry saves it, or the last attempt at the node's stop."""
    monkeypatch.setattr(halt_guard, "RETRY_S", retry_s)
    (config,) = cluster_folders(tmp_path, 1)
    async with Node(config) as node:
        await record(node)
        (config.data_dir / "alarms").touch()
        node._parts.core.loop.halt(AlarmCode.CORRUPT.alarm("two blocks differ"))
        await until(lambda: "DISKFAULT" in alarm_codes(node))
        node.fail(IndexerFailedError("a restart would forget the alarm"))
        assert None is node.failed
        (config.data_dir / "alarms").unlink()
        if retry_s < 1:
            await until(lambda: ["CORRUPT"] == alarm_codes(node))
    async with Node(config) as node:
        assert "two blocks differ" in node.obstacle


async def test_index_ahead_of_its_chain_raises_an_alarm_that_outlasts_the_index(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    async with Node(config) as node:
        await record(node)
    shutil.copy(config.chain_dir / "data.mdb", tmp_path / "old")
    async with Node(config) as node:
        await record(node)
        assert [] == alarm_codes(node)
    (tmp_path / "old").replace(config.chain_dir / "data.mdb")
    for _ in range(2):
        async with Node(config) as node:
            await record(node)
            assert ["INDEXAHEAD"] == alarm_codes(node)


async def test_follower_is_not_ready_while_it_lacks_a_block_from_before_its_start(
    tmp_path, monkeypatch
):
    *configs, late = cluster_folders(tmp_path, 3)
    async with AsyncExitStack() as stack:
        first, _ = await start_all(stack, configs)
        receipt = await record(first)
        node, gate = Node(late), asyncio.Event()
        make_raft = core._make_raft

        def make_raft_without_commits(*arguments):
            raft = make_raft(*arguments)
            commit = raft._commit
            raft._commit = lambda index: gate.is_set() and commit(index)
            return raft

        monkeypatch.setattr(core, "_make_raft", make_raft_without_commits)
        await stack.enter_async_context(node)
        await until(lambda: node.status().leader)
        assert "the node has not caught up since its start" == node.unready_reason
        gate.set()
        await until(lambda: node.ready)
        assert node.applied_index >= receipt.index
        node._parts.core.raft.fetch_through = node.applied_index + 100  # as after a long partition
        assert "100 blocks are not applied yet" == node.unready_reason
