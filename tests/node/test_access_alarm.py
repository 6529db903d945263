"""Two real nodes raise the alarm ACCESS while their access files differ."""

import pytest

from bitnexus.node.keys.access import remove_client
from bitnexus.node.runtime.monitors import cluster_health
from tests.node.access_stage import RIGHTS
from tests.support.in_process_cluster import running_cluster
from tests.support.waiting import until


def access_alarms(nodes):
    return [alarm for node in nodes for alarm in node.alarms if alarm.startswith("ACCESS")]


@pytest.mark.asyncio
async def test_token_revoked_on_one_node_raises_an_alarm_on_both(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_health, "ALARM_S", 0.5)
    tokens = {name: (rights, ()) for name, rights in RIGHTS.items()}
    async with running_cluster(tmp_path, 2, http=True, tokens=tokens) as cluster:
        nodes = cluster.nodes.values()
        remove_client(cluster.configs["node1"].access_file, "token-to-read")
        await until(lambda: len(access_alarms(nodes)) == 2)
        first, second = access_alarms(nodes)
        assert ("copy on node2" in first, "copy on node1" in second) == (True, True)
        remove_client(cluster.configs["node2"].access_file, "token-to-read")
        await until(lambda: not access_alarms(nodes))
