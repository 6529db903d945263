"""Real nodes stop if a copy proves that they have lost committed blocks, and in no other case."""

import asyncio
import shutil
import socket
import sys
from contextlib import AsyncExitStack
from dataclasses import replace as replace_fields
from random import Random

import pytest
from msgspec.structs import replace

from bitnexus.consensus.block import Sealer
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.protocol.outcomes import RefusedError
from bitnexus.node.runtime import history_guard
from bitnexus.node.runtime.node import Node
from tests.node.archive_stage import NEW_NODE
from tests.node.probes import alarm_codes, record
from tests.node.real_nodes import cluster_folders, start_all, started_nodes
from tests.node.runtime.monitors.copies import (
    CopyEndingWith,
    copy,
    dead_store,
    lose_a_write,
    quick_polls_and_patient_reads,
    write_session,
)
from tests.storage.builders import make_key
from tests.storage.membership_chain import MembershipChain
from tests.support.waiting import until

__all__ = ["copy", "dead_store", "quick_polls_and_patient_reads"]

pytestmark = pytest.mark.asyncio


async def command(*arguments):
    program = (sys.executable, "-m", "bitnexus.cluster.cli.app")
    process = await asyncio.create_subprocess_exec(*program, *map(str, arguments))
    assert 0 == await process.wait()


async def test_rolled_back_node_refuses_writes_until_it_is_overruled(tmp_path, copy):
    (config,) = cluster_folders(tmp_path, 1)
    await lose_a_write([config], copy)
    for settings in copy, copy, {}:  # the alarm does not depend on reaching the copy again
        async with Node(replace(config, **settings)) as node:
            assert not node.ready
            assert not node._parts.histories.guard.not_ready_reason
            with pytest.raises(RefusedError, match=f"ROLLEDBACK: the copy at {next(iter(copy))}"):
                await record(node)
    (config.data_dir / "alarms/ROLLEDBACK").unlink()
    async with Node(config) as node:
        await record(node)
        assert [] == alarm_codes(node)


async def test_recovery_from_the_copy_restores_the_lost_write(tmp_path, copy):
    (config,) = cluster_folders(tmp_path, 1)
    receipt = await lose_a_write([config], copy)
    for _ in range(2):  # the chain outgrows the copy
        await write_session([config])
    async with Node(replace(config, **copy)) as node:
        assert f"signed block {receipt.index - 1} " in node.obstacle
    repository, restored = tmp_path / "repository", ("--data-dir", tmp_path / "restored")
    if dsn := copy.get("postgres_dsn"):
        await command("checkpoint", "restore", "--postgres", dsn, *restored, *NEW_NODE)
        await command("backup", *restored, "--repository", repository)
    config.chain_dir.rename(tmp_path / "old")
    (config.data_dir / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')
    recover = ("node", "recover", "--unsafe", "--yes", "--data-dir", config.data_dir)
    await command(*recover, "--from-backup", repository)
    async with Node(replace(config, **copy)) as node:
        await record(node)
        assert (receipt.block_hash, []) == (
            (await node.block(receipt.index)).hash,
            alarm_codes(node),
        )


async def test_no_successive_leader_of_a_rolled_back_cluster_seals_a_waiting_write(tmp_path, copy):
    configs = cluster_folders(tmp_path, 3)
    await lose_a_write(configs, copy)
    nodes, writes = [], []
    async with AsyncExitStack() as stack:
        for config in reversed(configs):
            nodes += await start_all(stack, [replace(config, **copy)])
            writes.append(asyncio.create_task(record(nodes[-1])))
        await until(lambda: sum("ROLLEDBACK" in alarm_codes(node) for node in nodes) >= 2)
        assert [0, 0, 0] == [node.metrics["blocks_sealed_total"] for node in nodes]
    outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert {RefusedError} == set(map(type, outcomes))


async def test_repository_that_becomes_readable_later_stops_the_node(tmp_path):
    (config,), mount = cluster_folders(tmp_path, 1), tmp_path / "mount"
    copy = {"backup_repository": str(mount / "repository"), "backup_interval_s": 1}
    mount.mkdir()
    await lose_a_write([config], copy)
    mount.rename(tmp_path / "unmounted")
    async with Node(replace(config, **copy)) as node:
        await record(node)
        (tmp_path / "unmounted").rename(mount)
        await until(lambda: "ROLLEDBACK" in alarm_codes(node))


async def test_alarm_advises_a_recovery_from_the_copy_only_if_that_loses_nothing(tmp_path, copy):
    (config,) = cluster_folders(tmp_path, 1)
    await lose_a_write([config], copy)
    async with Node(replace(config, **copy)) as node:
        assert "recover the cluster from that copy" in node.obstacle
    (config.data_dir / "alarms/ROLLEDBACK").unlink()
    await write_session([config])
    async with Node(replace(config, **copy)) as node:
        assert "the history has forked" in node.obstacle
        assert "recover the cluster" not in node.obstacle


async def test_empty_block_of_a_clone_raises_an_alarm_but_stops_nothing(tmp_path, copy):
    (config,) = cluster_folders(tmp_path, 1)
    receipt = await write_session([config], **copy)
    clone = shutil.copytree(config.data_dir, tmp_path / "clone")
    metric = "checkpointed_index" if "postgres_dsn" in copy else "backup_index"
    async with Node(replace(config, **copy)) as node:
        await until(lambda: node.metrics[metric] > receipt.index)
    shutil.rmtree(config.data_dir)
    clone.rename(config.data_dir)
    async with Node(replace(config, **copy)) as node:
        await record(node)
        await until(lambda: node.alarms)
        await record(node)
        assert None is node.obstacle
        assert node.alarms[0].startswith(("BACKUP", "PostgreSQL differs"))


async def test_writes_do_not_wait_for_a_database_that_never_responds(tmp_path):
    history_guard.READ_S["postgres_dsn"] = 0.01
    with socket.create_server(("127.0.0.1", 0)) as silent:
        dsn = f"host=127.0.0.1 port={silent.getsockname()[1]} connect_timeout=1000"
        async with Node(replace(cluster_folders(tmp_path, 1)[0], postgres_dsn=dsn)) as node:
            await record(node)
            assert node.ready


async def test_writes_do_not_wait_for_the_retries_of_refused_connections(tmp_path, dead_store):
    async with Node(replace(cluster_folders(tmp_path, 1)[0], **dead_store[1])) as node:
        await record(node)
        assert node._parts.histories.backup.was_read.is_set()
        assert node._parts.histories.backup._is_comparing


async def test_node_is_not_ready_while_it_could_not_seal_as_leader(tmp_path, dead_store):
    store, copies = dead_store
    store.listen()
    *others, last = cluster_folders(tmp_path, 3)
    async with AsyncExitStack() as stack:
        await start_all(stack, others)
        (node,) = await start_all(stack, [replace(last, postgres_dsn=copies["postgres_dsn"])])
        await until(lambda: node._parts.core.has_caught_up)
        assert not node.ready
        store.close()
        await until(lambda: node.ready)


async def test_failover_does_not_wait_for_hanging_copies(tmp_path, dead_store):
    store, copies = dead_store
    configs = [replace(config, **copies) for config in cluster_folders(tmp_path, 3)]
    async with started_nodes(configs) as nodes:
        await until(lambda: all(node.ready for node in nodes))
        store.listen()
        await until(lambda: any(node._parts.core.raft.leadership for node in nodes))
        survivor, _, leader = sorted(nodes, key=lambda node: bool(node._parts.core.raft.leadership))
        await leader.stop()
        await record(survivor)
        assert not survivor._parts.core.replica.is_sealing_paused


async def test_deposed_leader_that_finds_its_successors_block_continues(tmp_path):
    async with started_nodes(cluster_folders(tmp_path, 3)) as nodes:
        await until(lambda: any(node.ready and node._parts.core.raft.leadership for node in nodes))
        old = next(node for node in nodes if node.ready and node._parts.core.raft.leadership)
        with pytest.MonkeyPatch.context() as partition:
            partition.setattr(old._parts.core.loop, "_send", lambda *_: False)
            partition.setattr(old._parts.core.loop, "receive", lambda *_: None)
            partition.setattr(old._parts.core.raft, "_keeps_leadership", lambda _: True)
            other = next(node for node in nodes if node is not old)
            await record(other)
            block = await other.block(old.applied_index + 1)
            comparison = asyncio.create_task(CopyEndingWith(block).show_to(old))
            await record(other)
            assert ("leader", False) == (old.status().role, comparison.done())
        await comparison
        await record(old)
        assert [None] * 3 == [node.obstacle for node in nodes]


@pytest.mark.parametrize("defect", [None, "sealer", "signature", "parent", "body"])
async def test_only_a_valid_block_of_a_member_stops_the_node(node, defect):
    tip = node._parts.stores.chain.tip((await record(node)).index)
    key = make_key(9) if defect == "sealer" else node._parts.core.bootstrap.identity.signing_key
    parent = replace(tip, hash=bytes(32)) if defect == "parent" else tip
    sealer = Sealer(key, node.cluster_id, Random(1))
    block = sealer.seal(parent, term=tip.term, transactions=(), wall_us=0)
    changes = {"signature": {"signature": bytes(64)}, "body": {"transactions": (b"x",)}}
    await CopyEndingWith(replace_fields(block, **changes.get(defect, {}))).show_to(node)
    assert ([] if defect else ["ROLLEDBACK"]) == alarm_codes(node)


async def test_node_that_was_behind_compares_again_after_it_has_caught_up(node):
    fetched = await node.block((await record(node)).index)
    tip = node._parts.stores.chain.tip(fetched.index)
    lost = node._parts.core.raft._sealer.seal(tip, term=tip.term, transactions=(), wall_us=0)
    await CopyEndingWith(fetched, lost).show_to(node)
    assert lost.hash.hex() in node.obstacle


async def test_another_incarnation_is_not_a_rollback():
    recovery = MembershipChain(3).change(ChangeKind.RECOVER, 1)
    assert None is (await CopyEndingWith(recovery).compare()).proof
