"""Real nodes with full disks keep serving reads and electing leaders, and resume without a restart.

The tests mount small file systems if the machine allows it. Otherwise an LMDB map limit acts as a
disk of that size.
"""

import os
import resource
import shutil
import subprocess

import msgspec
import pytest

from bitnexus.cluster.errors import ExitCode, exit_code_of
from bitnexus.node.config import NODE_FILE, NodeConfig, dump_toml
from bitnexus.node.index.process_handle import IndexDiskFailedError, Indexer
from bitnexus.node.protocol.outcomes import NodeFailedError, NodeReceipt, Refusal, RefusalReason
from bitnexus.node.recovery.startup_repair.at_start import prepare_restart
from bitnexus.node.runtime.monitors.disk_space import AHEAD_BYTES, RESUME_BYTES
from bitnexus.node.runtime.node import Node
from bitnexus.storage.errors import NoSpaceError
from bitnexus.storage.index.store import INDEXED_BYTES, remove_index
from tests.node.probes import leader_of
from tests.node.real_nodes import cluster_folders, started_nodes
from tests.node.runtime.small_disks import (
    DEADLINE_S,
    MIB,
    RESERVE_BYTES,
    limited,
    submit,
    transactions,
)
from tests.support.waiting import spin_until

pytestmark = pytest.mark.asyncio

DISK_BYTES = RESUME_BYTES + 16 * MIB
"""The free space that is needed to resume, plus the data that the tests store."""


async def fill(node):
    """Record until the node reports full disks, and return the acknowledged receipts."""
    receipts = []
    while True:
        for outcome in await submit(node, 16):
            if isinstance(outcome, Refusal):
                assert RefusalReason.NO_SPACE is outcome.reason
                assert outcome.retry_after_s is not None
                return receipts
            assert isinstance(outcome, NodeReceipt)
            receipts.append(outcome)


def is_out_of_space(node):
    """Return whether a node reports a lack of free space."""
    return any(alarm.startswith("NOSPACE: ") for alarm in node.alarms)


async def assert_recorded(node, receipts):
    """Check that a node has every transaction that any node acknowledged."""
    await node.read_barrier(timeout_s=DEADLINE_S)
    for receipt in receipts:
        assert receipt == (await node.receipt_status(receipt.id)).receipt


async def test_reads_votes_and_heartbeats_continue_when_all_disks_are_full(tmp_path):
    """No acknowledged transaction is lost, and free space restores normal operation."""
    folders = cluster_folders(tmp_path, 3)
    small = AHEAD_BYTES + 8 * RESERVE_BYTES
    async with started_nodes([limited(one, max_map_bytes=small) for one in folders]) as nodes:
        receipts = await fill(nodes[0])
        assert receipts
        await spin_until(lambda: all(map(is_out_of_space, nodes)))
        await spin_until(lambda: leader_of(nodes) is not None)
        first = leader_of(nodes)
        assert first is not None
        (refusal,) = await submit(first, 1)
        assert RefusalReason.NO_SPACE is refusal.reason
        # A full majority refuses all writes, although the last node may have a free page.
        assert sum(node.metrics["disk_full"] for node in nodes) >= 2
        assert first.metrics["disk_free_bytes"] < RESUME_BYTES
        for node in nodes:
            await assert_recorded(node, receipts)
        await first.stop()
        others = [node for node in nodes if node is not first]
        await spin_until(lambda: leader_of(others) is not None)
        for node in others:
            await assert_recorded(node, receipts)
            assert node.failed is None
    async with started_nodes([limited(one, max_map_bytes=0) for one in folders]) as nodes:
        receipts += [one for one in await submit(nodes[0], 3) if isinstance(one, NodeReceipt)]
        assert [False] * 3 == list(map(is_out_of_space, nodes))
        for node in nodes:
            await assert_recorded(node, receipts)


async def test_full_node_reloads_a_larger_limit(tmp_path):
    """The limit is written to `node.toml` while the node runs."""
    config = limited(cluster_folders(tmp_path, 1)[0], max_map_bytes=2 * RESERVE_BYTES)
    async with Node(config) as node:
        await spin_until(lambda: is_out_of_space(node))
        (refusal,) = await submit(node, 1)
        assert RefusalReason.NO_SPACE is refusal.reason
        settings = {
            "name": config.name,
            "http_port": 0,
            "reserve_bytes": RESERVE_BYTES,
            "max_map_bytes": 2 * RESUME_BYTES,
        }
        (config.data_dir / NODE_FILE).write_text(dump_toml(settings))
        await spin_until(lambda: node.alarms == ())
        receipts = [one for one in await submit(node, 3) if isinstance(one, NodeReceipt)]
        assert 3 == len(receipts)
        await assert_recorded(node, receipts)


@pytest.fixture
def disks(tmp_path):
    """Three small file systems."""
    folders = [tmp_path / f"disk{number}" for number in (1, 2, 3)]
    mounted = []
    try:
        for folder in folders:
            folder.mkdir()
            command = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(folder)]
            try:
                done = subprocess.run(command, capture_output=True, check=False)
            except FileNotFoundError:
                pytest.skip("needs mount, to make disks that are small")
            if done.returncode:
                pytest.skip("needs the right to mount small file systems: run it as root")
            mounted.append(folder)
        yield folders
    finally:
        for folder in mounted:
            subprocess.run(["umount", "--lazy", str(folder)], check=True)


class Ballast:
    """A file that fills a disk up to a given remainder."""

    def __init__(self, disk):
        self._disk = disk
        self._file = disk / "ballast"

    def fill(self, *, but_bytes):
        """Occupy the free space."""
        free = os.statvfs(self._disk)
        with self._file.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, free.f_bavail * free.f_frsize - but_bytes)

    def remove(self):
        """Free the space again."""
        self._file.unlink()


def onto(disk, config):
    """Move a node's directory onto its own disk."""
    shutil.copytree(config.data_dir, disk, dirs_exist_ok=True)
    return NodeConfig(
        data_dir=disk, name=config.name, http_port=0, map_bytes=MIB, reserve_bytes=RESERVE_BYTES
    )


async def fill_and_recover(nodes, victim):
    """Check that the others continue while one disk is full, and that its node then catches up."""
    ballast = Ballast(victim.config.data_dir)
    others = [node for node in nodes if node is not victim]
    ballast.fill(but_bytes=RESERVE_BYTES // 2)
    receipts = [one for one in await submit(others[0], 16) if isinstance(one, NodeReceipt)]
    assert 16 == len(receipts)
    await spin_until(lambda: is_out_of_space(victim) and leader_of(others) is not None)
    (refusal,) = await submit(victim, 1)
    assert RefusalReason.NO_SPACE is refusal.reason
    await spin_until(lambda: victim.status().leader is not None)
    ballast.remove()
    await spin_until(lambda: not is_out_of_space(victim))
    receipts += [one for one in await submit(victim, 1) if isinstance(one, NodeReceipt)]
    assert 17 == len(receipts)
    assert [None] * 3 == [node.failed for node in nodes]
    return receipts


async def test_one_full_disk_does_not_block_the_cluster(tmp_path, disks):
    """A follower lags and catches up, and a leader transfers leadership, both without a restart."""
    configs = [onto(*pair) for pair in zip(disks, cluster_folders(tmp_path, 3), strict=True)]
    async with started_nodes(configs) as nodes:
        await spin_until(lambda: leader_of(nodes) is not None)
        follower = next(node for node in nodes if node is not leader_of(nodes))
        receipts = await fill_and_recover(nodes, follower)
        leader = leader_of(nodes)
        assert leader is not None
        receipts += await fill_and_recover(nodes, leader)
        assert leader is not leader_of(nodes)
        for node in nodes:
            await assert_recorded(node, receipts)


async def test_reads_work_while_the_index_disk_is_full_and_the_index_catches_up(tmp_path, disks):
    """Applied but unindexed transactions are served from memory, even after a restart."""
    config = onto(disks[0], cluster_folders(tmp_path, 1)[0])
    async with Node(config) as node:
        receipts = [one for one in await submit(node, 4) if isinstance(one, NodeReceipt)]
        ballast = Ballast(disks[0])
        ballast.fill(but_bytes=400 << 10)
        await spin_until(lambda: is_out_of_space(node))
    (disks[0] / "index" / "data.mdb").unlink()
    (disks[0] / "index" / "lock.mdb").unlink()
    (disks[0] / "index").rmdir()
    async with Node(config) as node:
        await spin_until(lambda: any("NOSPACE for the index" in one for one in node.alarms))
        await spin_until(lambda: bool(node.metrics["is_leader"]))
        assert node.metrics["indexed_index"] < receipts[-1].index
        await assert_recorded(node, receipts)
        ballast.remove()
        await spin_until(lambda: node.metrics["indexed_index"] >= receipts[-1].index)
        await spin_until(lambda: node.alarms == ())
        await assert_recorded(node, receipts)


async def test_unindexed_transactions_in_memory_are_bounded(tmp_path, monkeypatch):
    """A node without space to rebuild its lost index reports how much space it needs."""
    config = cluster_folders(tmp_path, 1)[0]
    async with Node(config) as node:
        receipts = [*await submit(node, 4), *await submit(node, 4)]
    remove_index(config.index_dir)
    full = msgspec.structs.replace(config, reserve_bytes=1 << 60)
    known = 1 + 4  # genesis, and the commit index at the time of the last save
    monkeypatch.setattr(
        "bitnexus.node.recovery.startup_repair.at_start.HELD_TRANSACTIONS", known - 1
    )
    needed_bytes = full.index_reserve_bytes + known * INDEXED_BYTES
    with pytest.raises(NoSpaceError, match=f"{needed_bytes} are needed to index {known} ") as e:
        await Node(full).start()
    assert ExitCode.DISK_FAILED is exit_code_of(e.value)
    monkeypatch.setattr("bitnexus.node.recovery.startup_repair.at_start.HELD_TRANSACTIONS", known)
    async with Node(full) as node:
        await assert_recorded(node, [one for one in receipts if isinstance(one, NodeReceipt)])


async def test_index_that_is_stuck_despite_free_space_does_not_prevent_a_start(
    tmp_path, monkeypatch
):
    """An example is the index of a chain with a duplicate id, where reads must continue."""

    async def wait_for_nothing(_indexer, _index):
        pass

    monkeypatch.setattr(Indexer, "catch_up", wait_for_nothing)
    monkeypatch.setattr("bitnexus.node.recovery.startup_repair.at_start.HELD_TRANSACTIONS", 0)
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        await spin_until(lambda: node.applied_index >= 0)


async def test_node_reports_lack_of_space_for_an_empty_index(tmp_path, disks):
    """Otherwise LMDB would kill the index process with a signal that does not reveal the cause."""
    config = onto(disks[0], cluster_folders(tmp_path, 1)[0])
    async with Node(config) as node:
        await submit(node, 1)
    remove_index(config.index_dir)
    Ballast(disks[0]).fill(but_bytes=0)
    with pytest.raises(
        IndexDiskFailedError, match="index: not enough space: 0 bytes are free, "
    ) as e:
        await Node(config).start()
    assert ExitCode.DISK_FAILED is exit_code_of(e.value)
    assert not prepare_restart(config, e.value)


async def test_a_write_of_the_index_that_fails_ends_the_node(tmp_path):
    """As for the chain, the error names the path and cause, and the exit code is DISK_FAILED."""
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        index_dir = node.config.index_dir
        process_id = node._parts.stores.indexer.process_id
        assert process_id is not None
        size_bytes = (index_dir / "data.mdb").stat().st_size
        resource.prlimit(process_id, resource.RLIMIT_FSIZE, (size_bytes, resource.RLIM_INFINITY))
        await node.submit(transactions(2_000, payload=1), timeout_s=DEADLINE_S)
        with pytest.raises(NodeFailedError, match=f"{index_dir}: storage failed: .*too large") as e:
            await node.wait_ended()
    cause = e.value.__cause__
    assert ExitCode.DISK_FAILED is exit_code_of(cause)
