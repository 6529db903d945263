"""Real nodes log each election, change of leader and loss of quorum."""

import pytest
from structlog.testing import capture_logs

from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders, started_nodes
from tests.support.waiting import spin_until


def events(logs, name):
    return [line for line in logs if line["event"] == name]


@pytest.mark.asyncio
async def test_single_node_logs_its_election(tmp_path):
    with capture_logs() as logs:
        async with Node(cluster_folders(tmp_path, 1)[0]) as node:
            await spin_until(lambda: node.ready)
    assert [1] == [line["term"] for line in events(logs, "election_started")]
    assert [(1, "node1")] == [
        (one["term"], one["leader"]) for one in events(logs, "leader_elected")
    ]


@pytest.mark.asyncio
async def test_change_of_leader_and_loss_of_quorum_are_logged(tmp_path):
    async with started_nodes(cluster_folders(tmp_path, 3)) as nodes:

        def leaders():
            return [node for node in nodes if node.failed is None and node.metrics["is_leader"]]

        await spin_until(lambda: leaders() and all(node.ready for node in nodes))
        with capture_logs() as logs:
            first = leaders()[0]
            first.fail(RuntimeError("crash"))
            await spin_until(lambda: leaders() and len(events(logs, "leader_elected")) >= 2)
            second = leaders()[0]
            next(node for node in nodes if node not in {first, second}).fail(RuntimeError("crash"))
            await spin_until(lambda: events(logs, "leader_stepped_down"))

    assert first.config.name == events(logs, "leader_lost")[0]["leader"]
    assert second.config.name == events(logs, "leader_elected")[-1]["leader"]
    assert second.config.name in {line["voted_for"] for line in events(logs, "term_changed")}
    assert "majority" in events(logs, "leader_stepped_down")[0]["reason"]
