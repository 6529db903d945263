"""A node on a copied chain file seals nothing until the chain is known to be current."""

import asyncio
import shutil

import pytest
from msgspec.structs import replace

from bitnexus.node.protocol.outcomes import RefusedError
from bitnexus.node.runtime.node import Node
from tests.node.probes import alarm_codes, record
from tests.node.real_nodes import cluster_folders, started_nodes
from tests.node.runtime.monitors.copies import (
    copy,
    lose_a_write,
    quick_polls_and_patient_reads,
    write_session,
)
from tests.support.waiting import until

__all__ = ["copy", "quick_polls_and_patient_reads"]

pytestmark = pytest.mark.asyncio


@pytest.fixture
def mount(tmp_path):
    (tmp_path / "mount").mkdir()
    return tmp_path / "mount"


def backups_in(mount):
    return {"backup_repository": str(mount / "repository"), "backup_interval_s": 1}


def move(config):
    """Copy a directory back after its deletion, so that its files may get their former inodes."""
    packed = shutil.copytree(config.data_dir, config.data_dir.with_suffix(".packed"))
    shutil.rmtree(config.data_dir)
    shutil.copytree(packed, config.data_dir)


@pytest.mark.parametrize("voters", [1, 3])
@pytest.mark.parametrize("has_mount_point", [True, False])
async def test_outdated_copies_seal_nothing_while_the_repository_is_unmounted(
    tmp_path, mount, voters, has_mount_point
):
    configs = cluster_folders(tmp_path, voters)
    await lose_a_write(configs, backups_in(mount), is_volume_snapshot=False)
    unmounted = mount.rename(tmp_path / "unmounted")
    if has_mount_point:
        mount.mkdir()
    async with started_nodes([replace(old, **backups_in(mount)) for old in configs[:2]]) as nodes:
        write = asyncio.create_task(record(nodes[0]))
        await until(lambda: all("PENDING" in alarm_codes(node) for node in nodes))
        await until(lambda: any(node.status().role == "leader" for node in nodes))
        assert not any(node.ready for node in nodes if node.status().role == "leader")
        assert not (mount / "repository").exists()
        unmounted.rename(mount)
        await until(lambda: any("ROLLEDBACK" in alarm_codes(node) for node in nodes))
        assert not any(node.metrics["blocks_sealed_total"] for node in nodes)
    with pytest.raises(RefusedError):
        await write


async def test_a_moved_node_pays_and_then_restarts_during_an_outage(tmp_path, copy):
    (config,) = cluster_folders(tmp_path, 1)
    await write_session([config], **copy)
    move(config)
    await write_session([config], **copy)
    async with Node(replace(config, **backups_in(tmp_path / "unmounted"))) as node:
        await record(node)


@pytest.mark.parametrize("remedy", ["delete the file", "configure no copy"])
async def test_an_empty_copy_confirms_nothing(tmp_path, copy, remedy):
    (config,) = cluster_folders(tmp_path, 1)
    await write_session([config])
    move(config)
    for _ in range(2):
        async with Node(replace(config, **copy)) as node:
            assert "PENDING" in alarm_codes(node)
    if remedy == "delete the file":
        (config.data_dir / "chain-origin").unlink()
    await write_session([config], **(copy if remedy == "delete the file" else {}))


async def test_a_transaction_of_another_leader_confirms_a_moved_member(tmp_path):
    configs = cluster_folders(tmp_path, 3)
    await write_session(configs)
    move(configs[2])
    outage = backups_in(tmp_path / "unmounted")
    *originals, moved_config = (replace(config, **outage) for config in configs)
    async with started_nodes(originals) as (original, _):
        await record(original)
        async with Node(moved_config) as moved:
            await until(lambda: "PENDING" in alarm_codes(moved) and moved.ready)
            await record(moved)
            await until(lambda: "PENDING" not in alarm_codes(moved))
