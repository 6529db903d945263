"""Damage to the small files of a running node loses no write, and confirms no node.

Each trial damages many files at once, because a node's start is expensive.
"""

import shutil
from random import Random

import pytest
from msgspec.structs import replace

from bitnexus.node.runtime.node import Node
from bitnexus.node.system.files.damaged_blocks import save_damaged
from bitnexus.node.system.files.pending_audit import save_pending
from tests.node.probes import alarm_codes, record
from tests.node.real_nodes import cluster_folders
from tests.node.recovery.disk_faults.faults import RecordedFile
from tests.node.runtime.monitors.copies import quick_polls_and_patient_reads, write_session
from tests.support.waiting import until

__all__ = ["quick_polls_and_patient_reads"]

pytestmark = pytest.mark.asyncio

KINDS = ("flip", "flip", "sector", "cut")
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 30))]
MARKERS = {"chain-origin", "used-copies", "clock.json", "disk-ids", "identity.key"}


@pytest.fixture
def config(tmp_path):
    (config,) = cluster_folders(tmp_path, 1, initial_chain_format=4)
    return replace(config, backup_repository=str(tmp_path / "repository"), backup_interval_s=1)


def damage_small_files(config, random):
    """Apply one fault to each file with content, except the stores. Return the former contents."""
    contents = {}
    for path in sorted(config.data_dir.rglob("*")):
        if path.suffix in {".mdb", ".new"} or path.is_dir():
            continue
        file = RecordedFile(path)
        try:
            file.record()
            if file.content:
                file.draw(random, random.choice(KINDS)).apply_in_place(path)
                contents[path] = file.content
        except FileNotFoundError:  # the node has deleted the file meanwhile
            continue
    assert {path.name for path in contents} >= MARKERS
    return contents


def restore_required_files(config, contents):
    """A node does not start without these files; see `file_trials`."""
    for path in (config.identity_file, config.genesis_file):
        path.write_bytes(contents[path])


async def record_with_backup(node):
    receipt = await record(node)
    await until(lambda: node.metrics["backup_index"] >= receipt.index)
    return receipt


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_confirmed_node_keeps_its_writes_and_its_backups(config, seed):
    await write_session([config])
    save_pending(config.data_dir, range(1, 3))
    save_damaged(config.data_dir, [1])
    async with Node(config) as node:
        receipts = [await record_with_backup(node)]
        await until(lambda: any(config.data_dir.glob("backup-check-*.json")))
        contents = damage_small_files(config, Random(seed))
        receipts.append(await record_with_backup(node))
        assert [] == alarm_codes(node)
    restore_required_files(config, contents)
    async with Node(config) as node:
        receipts.append(await record_with_backup(node))
        assert receipts == [(await node.receipt_status(known.id)).receipt for known in receipts]
        assert set(alarm_codes(node)) <= {"CLOCKSTEP"}


@pytest.mark.parametrize("seed", SEEDS)
async def test_an_unconfirmed_node_stays_unconfirmed(config, tmp_path, seed):
    await write_session([config])
    old = shutil.copytree(config.data_dir, tmp_path / "old")
    await write_session([config])
    shutil.copytree(old, config.data_dir, dirs_exist_ok=True)
    shutil.rmtree(config.backup_repository, ignore_errors=True)
    async with Node(config) as node:
        assert "PENDING" in alarm_codes(node)
        contents = damage_small_files(config, Random(seed))
        assert not node._parts.histories.guard._is_accepted()
    restore_required_files(config, contents)
    async with Node(config) as node:
        assert "PENDING" in alarm_codes(node)
