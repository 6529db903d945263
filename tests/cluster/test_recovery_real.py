"""Nodes that lost their chain or their majority, with real sockets and real disks."""

import shutil

import pytest

from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.member.catchup import CatchUp
from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.runtime.node import Node
from tests.cluster.member_stage import Load, recover
from tests.node.cli_stage import run
from tests.support.in_process_cluster import CHANGE_S, InProcessCluster, apply_until, voters

pytestmark = pytest.mark.asyncio


async def test_a_node_whose_chain_is_gone_comes_back_as_a_new_one(tmp_path):
    """The old key is refused. After removal and a new init, the node catches up and votes."""
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.start()
        load = Load(cluster)
        await load.record()
        leader = await cluster.leader()
        lost = next(name for name in cluster.nodes if name != leader)
        await cluster.stop(lost)
        shutil.rmtree(cluster.configs[lost].chain_dir)
        with pytest.raises(LostChainError, match=f"member remove {lost}"):
            await Node(cluster.configs[lost]).start()
        await cluster.change(lambda admin: admin.remove(lost, timeout_s=CHANGE_S))
        (cluster.configs[lost].data_dir).rename(tmp_path / "old")
        await cluster.join(lost)
        await load.record()
        assert 3 == len(voters(cluster.nodes[lost]))
        await cluster.check(load.receipts)


async def test_one_of_three_recovers_and_the_others_cannot_interfere(tmp_path):
    """The recovered node leads, new nodes join, and the returning old majority has no effect."""
    async with (
        InProcessCluster(tmp_path / "new") as cluster,
        InProcessCluster(tmp_path / "old") as old,
    ):
        await cluster.start()
        load = Load(cluster)
        for _ in range(5):
            await load.record()
        await cluster.same_height()
        await cluster.stop(*list(cluster.nodes))
        recover(cluster, "node1")
        await cluster.start("node1")
        alone = cluster.nodes["node1"]
        await load.record()
        # The other two return, elect a leader, and record in the abandoned incarnation.
        old.configs = {name: cluster.configs[name] for name in ("node2", "node3")}
        await old.start()
        others = Load(old)
        await others.record()
        assert await cluster.stays_quiet()
        assert alone._parts.peers.transport.counters.wrong_cluster > 0
        # The recovered cluster ignores them, and a new node joins it.
        await cluster.join("node4")
        await load.record()
        assert {"node1", "node4"} == {
            member.name for member in alone.administration.membership.members
        }
        await cluster.check(load.receipts)
        for wanted in others.receipts:
            assert (await alone.receipt_status(wanted)).receipt is None
        assert cluster.nodes["node4"].status().incarnation == alone.status().incarnation
        assert alone.cluster_id != alone.status().incarnation
        folder = alone.config.data_dir
        await cluster.stop("node4", "node1")
    result = run("verify", "--data-dir", folder, "--json")
    assert (0, "") == (result.code, result.stderr)
    changes = result.document["verdicts"][0]["changes"]
    assert [ChangeKind.RECOVER, ChangeKind.ADD, ChangeKind.PROMOTE] == [
        change["kind"] for change in changes
    ]
    assert "BREAK AT BLOCK" in run("verify", "--data-dir", folder).stdout


def take_ten(catch_up, commit_index, max_bytes, *, take=CatchUp.take):
    """Apply fetched blocks only until the commit index reaches 10."""
    return take(catch_up, commit_index, max_bytes) if commit_index < 10 else None


async def test_a_joiner_may_restart_before_it_has_the_recovery_block(tmp_path, monkeypatch):
    """The invitation supplies the incarnation until the chain has the recovery block."""
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.start()
        load = Load(cluster)
        await cluster.join("node4")
        for _ in range(20):
            await load.record()
        height = await cluster.same_height()
        await cluster.stop(*list(cluster.nodes))
        recover(cluster, "node1")
        await cluster.start("node1")
        await load.record()
        assert await cluster.same_height() > height
        member = cluster.invite("node5")
        await cluster.change(lambda admin: admin.add(member, timeout_s=CHANGE_S))
        with monkeypatch.context() as patched:
            patched.setattr("bitnexus.node.member.catchup.MAX_RANGE_BLOCKS", 4)
            patched.setattr(CatchUp, "take", take_ten)
            half = Node(cluster.configs["node5"])
            await half.start()
            await apply_until(half, lambda node: node.applied_index >= 10)
            await half.stop()
        # Its chain has a membership change, but not the recovery block.
        roster = half._parts.core.raft.log.roster
        assert (True, half.cluster_id) == (roster.latest_index > 0, roster.incarnation)
        await cluster.start("node5")
        await apply_until(cluster.nodes["node5"], lambda node: member.public_key in voters(node))
        await cluster.check(load.receipts)
