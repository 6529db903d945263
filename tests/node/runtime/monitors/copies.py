"""Copies of a chain in a repository or in PostgreSQL, with which a node compares its history."""

import asyncio
import shutil
import socket

import pytest
from msgspec.structs import replace

from bitnexus.node.recovery.copies.compare import proof_of
from bitnexus.node.recovery.copies.copy import Ahead, Point
from bitnexus.node.recovery.copies.guard import Source
from bitnexus.node.runtime import history_guard
from bitnexus.node.runtime.copies import checkpointer, continuous_backup, postgres_comparison
from bitnexus.node.system.aio.futures import cancelled
from tests.node.probes import record
from tests.node.real_nodes import started_nodes
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def quick_polls_and_patient_reads(monkeypatch):
    monkeypatch.setattr(history_guard, "READ_S", dict.fromkeys(history_guard.READ_S, 120))
    monkeypatch.setattr(postgres_comparison, "RECHECK_S", 0.05)
    monkeypatch.setattr(history_guard, "POLL_S", 0.05)
    monkeypatch.setattr(continuous_backup, "POLL_S", 0.05)
    monkeypatch.setattr(checkpointer, "STAND_BY_S", 0.05)


@pytest.fixture(params=["repository", pytest.param("postgres", marks=pytest.mark.postgres)])
def copy(request, tmp_path):
    """The settings of one kind of copy."""
    if request.param == "postgres":
        return {"postgres_dsn": request.getfixturevalue("database")}
    return {"backup_repository": str(tmp_path / "repository"), "backup_interval_s": 1}


async def write_session(configs, **copy):
    """Run the nodes until each has one more transaction, and the copy has it too."""
    async with started_nodes([replace(config, **copy) for config in configs]) as nodes:
        receipt = await record(nodes[0])
        await until(lambda: all(node.applied_index >= receipt.index for node in nodes))
        if copy:
            metric = "checkpointed_index" if "postgres_dsn" in copy else "backup_index"
            await until(lambda: any(node.metrics[metric] >= receipt.index for node in nodes))
    return receipt


async def lose_a_write(configs, copy, *, is_volume_snapshot=True):
    """Restore snapshots in which a third node lags. Return a receipt that only the copy has."""
    await write_session(configs[:2], **({} if is_volume_snapshot else copy))
    for config in configs:
        shutil.copytree(config.data_dir, config.data_dir.with_suffix(".snapshot"))
    receipt = await write_session(configs[:2], **copy)
    for config in configs:
        shutil.rmtree(config.data_dir)
        config.data_dir.with_suffix(".snapshot").rename(config.data_dir)
        if is_volume_snapshot:  # it keeps each file's inode and birth time
            (config.data_dir / "chain-origin").unlink(missing_ok=True)
    return receipt


@pytest.fixture
def dead_store(monkeypatch):
    """A socket that refuses connections until `listen`, and settings of both copies on it."""
    with socket.socket() as store:
        store.bind(("127.0.0.1", 0))
        port = store.getsockname()[1]
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "dummy")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dummy")
        dsn = f"host=127.0.0.1 port={port} connect_timeout=1000"
        yield store, {"postgres_dsn": dsn, "backup_repository": "s3://bucket/ledger"}


class CopyEndingWith:
    setting, may_diverge, may_have_changed = "backup_repository", False, False

    def __init__(self, *blocks):
        """Each comparison reports the next of these blocks as missing."""
        self.blocks, self.end = iter(blocks), Point(blocks[-1].index, blocks[-1].hash)

    async def compare(self):
        block = next(self.blocks)
        return Ahead(block.index, self.end, proof_of(block))

    async def show_to(self, node):
        """Let a node without copies watch this copy, until its guard has judged the blocks."""
        host = node._parts.histories.guard
        guard, name = host._guard, self.setting
        guard._sources[name] = Source(name, is_required=True)
        watching = asyncio.create_task(host.watch_copy(self))
        await until(
            lambda: watching.done() or not (guard.is_awaited(name) or guard.needs_read(name))
        )
        await cancelled(watching)
