"""A response names its node and the preferred nodes, but only to an authorized client."""

import pytest

from bitnexus.node.runtime.monitors.routing import RoutingView
from tests.node.access_stage import bearer, credentials_in
from tests.node.api_fixture import TRANSACTIONS
from tests.node.fake_ledger import FakeNode
from tests.support.http_servers import http_api, http_client
from tests.support.in_process_cluster import running_cluster

pytestmark = pytest.mark.asyncio

NEW = {"user_id": "ada", "kind": "note", "payload": 1}
USERS = "/api/v1/ledger/users"
BUSY_LEADER = RoutingView("node1", ("node1", "node3"), is_leader_busy=True, is_busy=True)


def routing_of(response):
    return [response.headers.get(f"bitnexus-{name}") for name in ("node", "prefer", "leader")]


async def test_real_nodes_prefer_the_leader_for_writes_and_no_node_for_reads(tmp_path):
    async with running_cluster(tmp_path, http=True) as cluster:
        leader, follower, _ = await cluster.leader_first()
        for name, mark in (leader, "true"), (follower, None):
            async with http_client(cluster.servers[name].url) as http:
                assert [name, leader, mark] == routing_of(await http.post(TRANSACTIONS, json=NEW))
                assert [name, None, None] == routing_of(await http.get(USERS))


async def test_a_busy_node_lists_the_pool_and_counts_its_linearizable_reads():
    node, reads = FakeNode(), []
    node.routing.view = BUSY_LEADER
    node.routing.count_read = lambda: reads.append(None)
    async with http_api(node) as server, http_client(server.url) as http:
        spread = ["node1", "node1, node3", None]
        assert spread == routing_of(await http.post(TRANSACTIONS, json=NEW))
        assert spread == routing_of(await http.get(USERS))
        assert ["node1", None, None] == routing_of(await http.get(f"{USERS}?consistency=local"))
    assert 1 == len(reads)


async def test_an_unauthenticated_client_learns_no_name(tmp_path):
    api = http_api(FakeNode(), credentials=credentials_in(tmp_path))
    async with api as server, http_client(server.url) as http:
        for headers in {}, bearer("unknown"):
            for path in "/livez", "/readyz", "/nowhere", "/api/v1/cluster", USERS:
                assert [None] * 3 == routing_of(await http.get(path, headers=headers))
            refused = await http.post(TRANSACTIONS, json=NEW, headers=headers)
            assert [None] * 3 == routing_of(refused)
