"""A node on a copied chain file takes no part until the chain is known to be current."""

import asyncio
import re
import shutil
from contextlib import closing
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from bitnexus.node.protocol.outcomes import RefusedError
from bitnexus.node.recovery.repository.check import progress_file
from bitnexus.node.runtime.monitors.history_watch import HistoryMonitor
from bitnexus.node.runtime.node import Node
from bitnexus.storage.chain.store import ChainStore
from tests.node.cli_stage import run
from tests.node.probes import alarm_codes, leader_of, record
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
        assert not any(node.ready for node in nodes)
        assert not (mount / "repository").exists()
        unmounted.rename(mount)
        cause = "ROLLEDBACK" if voters == 1 else "node3 and for the copy .* which this node lacks"
        await until(lambda: all(re.search(cause, " ".join(node.alarms)) for node in nodes))
        assert not any(node.status().role == "leader" for node in nodes)
        if voters == 3 and has_mount_point:
            async with Node(configs[2]):
                await until(lambda: "#keep-the-lost-blocks" in nodes[0].unready_reason)
    with pytest.raises(RefusedError):
        await write


async def test_a_moved_node_pays_and_then_restarts_during_an_outage(tmp_path, copy):
    (config,) = cluster_folders(tmp_path, 1)
    await write_session([config], **copy)
    move(config)
    await write_session([config], **copy)
    async with Node(replace(config, **backups_in(tmp_path / "unmounted"))) as node:
        await record(node)


async def test_a_moved_node_does_not_wait_for_a_copy_that_it_has_never_used(tmp_path, copy):
    (config,) = cluster_folders(tmp_path, 1)
    await write_session([config])
    move(config)
    await write_session([config], **copy)


async def emptied_repository(tmp_path, mount):
    """Return the settings of a moved node whose repository has had blocks, and is empty now."""
    (config,) = cluster_folders(tmp_path, 1)
    await write_session([config], **backups_in(mount))
    move(config)
    shutil.rmtree(mount / "repository")
    (config.data_dir / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')
    return replace(config, **backups_in(mount))


@pytest.mark.parametrize("remedy", ["the command", "no copy", "a new location"])
async def test_an_empty_copy_confirms_nothing(tmp_path, mount, remedy):
    config = await emptied_repository(tmp_path, mount)
    async with Node(config) as node:
        with pytest.raises(RefusedError, match=r"PENDING: .* backup_repository, which is empty"):
            await node.record_transaction(user_id="ada", kind="note", payload=1, timeout_s=0.1)
        if remedy == "the command":
            assert 0 == run("node", "confirm", "--unsafe", "--data-dir", config.data_dir).code
            await record(node)
    location = {"no copy": None, "a new location": str(mount / "new")}
    location = location.get(remedy, config.backup_repository)
    await write_session([replace(config, backup_repository=location)])


@pytest.mark.parametrize("damage", ["missing", "flipped"])
async def test_a_lost_list_of_used_copies_waives_no_repository(tmp_path, mount, damage):
    config = await emptied_repository(tmp_path, mount)
    file = config.data_dir / "used-copies"
    if damage == "missing":  # as in a directory of 0.13.0
        file.unlink()
        progress_file(config.data_dir, config.backup_repository).touch()
    else:
        file.write_text("x" + file.read_text()[1:])
    async with Node(config) as node:
        assert "PENDING" in alarm_codes(node)


async def test_the_start_waits_for_the_comparison_even_if_no_check_suspends(
    tmp_path, mount, monkeypatch
):
    """A check in a thread does not suspend its caller if the thread finishes first."""
    config = await emptied_repository(tmp_path, mount)
    monkeypatch.setattr(HistoryMonitor, "check_first", AsyncMock())
    async with Node(config) as node:
        assert "PENDING" in alarm_codes(node)


async def test_voters_that_have_all_moved_confirm_each_other(tmp_path, copy):
    configs = cluster_folders(tmp_path, 3)
    await write_session(configs)
    await write_session(configs[:2], **copy)  # the copy is ahead of the third voter
    for config in configs:
        move(config)
    await write_session(configs, **copy)


async def test_the_other_voters_confirm_a_moved_member(tmp_path):
    configs = cluster_folders(tmp_path, 3)
    await write_session(configs)
    move(configs[0])
    moved_config, second, third = (
        replace(config, **backups_in(tmp_path / "unmounted")) for config in configs
    )
    async with started_nodes([moved_config, second]) as (moved, _):
        await until(lambda: "PENDING" in alarm_codes(moved))  # `second` alone may lack payments
        async with Node(third):
            await until(lambda: "PENDING" not in alarm_codes(moved))
            await record(moved)


async def test_a_rebuilt_chain_is_no_copy(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    await write_session([config])
    with (config.chain_dir / "data.mdb").open("r+b") as file:
        file.write(bytes(512))
    async with Node(replace(config, **backups_in(tmp_path / "unmounted"))) as node:
        assert "PENDING" not in alarm_codes(node)
        await record(node)


async def test_a_backup_of_a_copied_chain_does_not_fill_an_empty_mount_point(tmp_path, mount):
    (config,) = cluster_folders(tmp_path, 1)
    await write_session([config])
    move(config)
    own = f'name = "node1"\nhttp_port = 0\nbackup_repository = "{mount}"\n'
    (config.data_dir / "node.toml").write_text(own)
    backup = ("backup", "--data-dir", config.data_dir, "--repository")
    assert 30 == run(*backup, mount).code
    assert [] == list(mount.iterdir())
    assert 15 == run(*backup, tmp_path / "rescued").code


async def test_the_other_voter_names_the_moved_voter_and_the_absent_voter(tmp_path):
    configs = cluster_folders(tmp_path, 3)
    await write_session(configs)
    move(configs[0])
    async with started_nodes(configs[:2]) as (_, other):
        cause = "1 of 3 voters available (node1 is unconfirmed, node3 is unreachable)"
        await until(lambda: cause in other.unready_reason)
        with pytest.raises(RefusedError, match=re.escape(cause)):
            await other.record_transaction(user_id="ada", kind="note", payload=1, timeout_s=0.1)


async def test_a_moved_voter_waits_for_no_block_that_it_has_fetched(tmp_path, mount):
    """The next comparison with the repository of an idle ledger is due only after an hour."""
    configs = cluster_folders(tmp_path, 3)
    await write_session(configs, **backups_in(mount))
    await write_session(configs[:2], **backups_in(mount))
    with closing(ChainStore.open(configs[0].chain_dir)) as chain:  # as a running voter knows it
        state = replace(chain.hard_state, commit_index=chain.last_index)
        chain.save(hard_state=state, truncate_from=None, blocks=())
    move(configs[2])
    async with Node(replace(configs[2], backup_repository=str(mount / "repository"))) as moved:
        await until(lambda: "which this node lacks" in moved.unready_reason)
        async with Node(configs[0]):
            await until(lambda: moved.applied_index == state.commit_index)
            moved._parts.histories.guard._update()
            assert "waits for the voter node2. " in moved.unready_reason


async def test_a_lagging_node_without_a_majority_reports_that_cause(tmp_path, mount):
    configs = cluster_folders(tmp_path, 3)
    await write_session(configs[:2], **backups_in(mount))
    async with Node(replace(configs[2], **backups_in(mount))) as node:
        await until(lambda: "no majority" in node.unready_reason)


async def test_a_moved_node_that_was_removed_waits_for_nothing(tmp_path):
    configs = cluster_folders(tmp_path, 3)
    await write_session(configs)
    move(configs[2])
    async with started_nodes(configs[:2]) as nodes:
        await record(nodes[0])
        await leader_of(nodes).administration.remove("node3", timeout_s=120)
        async with Node(configs[2]) as moved:
            await until(lambda: "REMOVED" in alarm_codes(moved))
            assert "PENDING" not in alarm_codes(moved)


@pytest.mark.postgres
async def test_an_unconfirmed_node_reports_the_real_lag_of_postgres(tmp_path, database):
    configs = cluster_folders(tmp_path, 2)
    receipt = await write_session(configs, postgres_dsn=database)
    move(configs[0])
    async with Node(replace(configs[0], postgres_dsn=database)) as node:
        await until(lambda: "PENDING" in alarm_codes(node))
        assert receipt.index <= node.metrics["checkpointed_index"]
