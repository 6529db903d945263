"""Membership changes in a cluster with real sockets and disks."""

import pytest

from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from tests.cluster.member_stage import Load, has_removed_alarm, key_of
from tests.node.real_nodes import free_ports
from tests.support.in_process_cluster import CHANGE_S, InProcessCluster, apply_until, voters

pytestmark = pytest.mark.asyncio


async def test_members_join_die_are_replaced_and_leave(tmp_path):
    """The initial members are replaced one by one under load, and no transaction is lost."""
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.start()
        async with Load(cluster) as load:
            # A fourth node joins as a learner and is promoted automatically after catching up.
            await cluster.join("node4")
            assert 4 == len(voters(cluster.nodes["node4"]))
        # With one of four down, nothing is committed without the new one.
        leader = await cluster.leader()
        dead = next(name for name in ("node1", "node2", "node3") if name != leader)
        dead_key = key_of(cluster.nodes[dead])
        await cluster.stop(dead)
        await load.record()
        # The dead one is replaced.
        await cluster.change(lambda admin: admin.remove(dead, timeout_s=CHANGE_S))
        async with Load(cluster, receipts=load.receipts):
            await cluster.join("node5")
        assert dead_key not in voters(cluster.nodes["node5"])
        # The node was down during its removal. It detects that and disrupts no other node.
        await cluster.start(dead)
        removed = cluster.nodes.pop(dead)
        try:
            await apply_until(removed, has_removed_alarm)
            assert await cluster.stays_quiet()
            with pytest.raises(ChangeError) as refused:
                await cluster.nodes[await cluster.leader()].administration.add(
                    removed._parts.core.bootstrap.member(removed._parts.core.raft.log),
                    timeout_s=CHANGE_S,
                )
            assert ChangeRefusal.FORMER_MEMBER is refused.value.reason
        finally:
            await removed.stop()
        await _lead_and_leave(cluster, load)
        await cluster.check(load.receipts)


async def _lead_and_leave(cluster, load):
    """Transfer leadership to the newest member, remove it, and check that it stays quiet."""
    old = cluster.nodes[await cluster.leader()]
    if old is not cluster.nodes["node5"]:
        assert "node5" == await old.administration.transfer_leadership("node5", timeout_s=CHANGE_S)
    await load.record()
    await cluster.change(lambda admin: admin.remove("node5", timeout_s=CHANGE_S))
    gone = cluster.nodes.pop("node5")
    try:
        await cluster.leader()
        await load.record()
        assert await cluster.stays_quiet()
        await apply_until(gone, has_removed_alarm)
    finally:
        await gone.stop()


async def test_moved_member_that_missed_all_changes_catches_up(tmp_path):
    """The member returns on another port."""
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.start()
        load = Load(cluster)
        leader = await cluster.leader()
        away = next(name for name in cluster.nodes if name != leader)
        await cluster.stop(away)
        await cluster.join("node4")
        peer = f"127.0.0.1:{free_ports(1)[0]}"
        await cluster.change(
            lambda admin: admin.move(away, peer=peer, http=None, timeout_s=CHANGE_S)
        )
        await load.record()
        cluster.bind(away, peer)
        await cluster.start(away)
        height = await cluster.same_height()
        assert voters(cluster.nodes[away]) == voters(cluster.nodes["node4"])
        # With another node down, commits need the member that returned.
        await cluster.stop(next(name for name in cluster.nodes if name not in {away, "node4"}))
        await load.record()
        assert await cluster.same_height() > height
        await cluster.check(load.receipts)
