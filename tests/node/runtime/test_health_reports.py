"""Real nodes exchange health reports, so that followers can report problems too."""

import pytest

from bitnexus.node import VERSION
from bitnexus.node.protocol.outcomes import VerdictState
from tests.node.probes import verdict_of
from tests.node.real_nodes import cluster_folders, started_nodes
from tests.support.waiting import spin_until


@pytest.mark.asyncio
async def test_each_node_reports_the_health_of_the_cluster(tmp_path):
    """The cluster is healthy, then loses one node, then loses its majority."""
    async with started_nodes(cluster_folders(tmp_path, 3)) as nodes:
        await spin_until(lambda: {"All 3 nodes in sync"} == {verdict_of(node) for node in nodes})
        for member in nodes[0].status().members:
            assert member.health.version == VERSION
            assert 0 < (member.health.disk_free_bytes or 0) <= (member.health.disk_total_bytes or 0)

        await nodes[2].stop()
        await spin_until(lambda: all("node3 silent for " in verdict_of(node) for node in nodes[:2]))
        assert [1, 1] == [node.metrics["members_silent"] for node in nodes[:2]]

        await nodes[1].stop()
        await spin_until(lambda: verdict_of(nodes[0]) == "No majority is reachable from this node")
        verdict = nodes[0].status().verdict
        assert VerdictState.DOWN is verdict.state
