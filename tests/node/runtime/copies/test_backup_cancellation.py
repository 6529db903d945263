"""A node's stop cancels a backup run, even if the run's process reports at the same moment."""

import asyncio

import pytest
from msgspec.structs import replace

from bitnexus.node.runtime.copies.continuous_backup import ContinuousBackup
from bitnexus.node.system.aio.child_process import ChildProcess
from tests.node.real_nodes import cluster_folders


@pytest.mark.asyncio
@pytest.mark.parametrize(("method", "call"), [("receive", 1), ("wait", 1), ("wait", 2)])
async def test_a_cancellation_is_not_lost(tmp_path, monkeypatch, method, call):
    config = replace(cluster_folders(tmp_path, 1)[0], backup_repository=str(tmp_path / "backups"))
    backup = ContinuousBackup(
        config, is_leader=lambda: False, applied_index=lambda: 0, on_damage=pytest.fail
    )
    original, results = getattr(ChildProcess, method), []

    async def finish_and_cancel(child):
        results.append(await original(child))
        if len(results) == call:
            task.cancel()
        return results[-1]

    monkeypatch.setattr(ChildProcess, method, finish_and_cancel)
    task = asyncio.create_task(backup.step())
    await asyncio.wait({task})
    assert task.cancelled()
