"""A member that is far behind fetches blocks from several peers without causing an election."""

import sys
from collections import Counter

import pytest

from bitnexus.node.member.fetching import BlockFetcher
from bitnexus.node.runtime.node import Node
from tests.cluster.member_stage import Load, key_of
from tests.support.in_process_cluster import InProcessCluster, apply_until

pytestmark = pytest.mark.asyncio

BLOCKS = 400


async def test_a_lagging_member_fetches_from_followers(tmp_path, monkeypatch):
    """The blocks are not in the leader's memory, and the status reports the catch-up target."""
    served = Counter()
    targets = set()
    ask, on_reply = BlockFetcher._ask, BlockFetcher.on_reply

    def asked(self, now_us):
        """Wait until all peers are connected, or the leader alone could serve everything."""
        nodes = (behind, *cluster.nodes.values())
        if all(
            len(node._parts.peers.transport.connected) == len(cluster.configs) - 1 for node in nodes
        ):
            ask(self, now_us)

    def noted(self, source, reply, now_us):
        served[source] += len(reply.blocks)
        targets.add(behind.status().catching_up_to)
        on_reply(self, source, reply, now_us)

    async with InProcessCluster(tmp_path) as cluster:
        await cluster.start()
        load = Load(cluster)
        leader = await cluster.leader()
        away = next(name for name in cluster.nodes if name != leader)
        await cluster.stop(away)
        for _ in range(BLOCKS):
            await load.record()
        await cluster.stop(*list(cluster.nodes))
        await cluster.start(*(name for name in cluster.configs if name != away))
        lead = cluster.nodes[await cluster.leader()]
        height, term = await lead.read_barrier(timeout_s=5), lead._parts.core.raft.term
        monkeypatch.setattr(BlockFetcher, "_ask", asked)
        monkeypatch.setattr(BlockFetcher, "on_reply", noted)
        behind = Node(cluster.configs[away])
        await behind.start()
        cluster.nodes[away] = behind
        await apply_until(behind, lambda node: node.applied_index >= height)
        elsewhere = served.total() - served[key_of(lead)]
        sys.stdout.write(f"{elsewhere} of {served.total()} blocks were not the leader's\n")
        assert elsewhere > BLOCKS // 2
        assert any(target is not None and target >= BLOCKS for target in targets)
        await load.record()
        await cluster.same_height()
        assert behind.status().catching_up_to is None
        assert (term, True) == (
            lead._parts.core.raft.term,
            lead._parts.core.raft.leadership is not None,
        )
        await cluster.check(load.receipts)
