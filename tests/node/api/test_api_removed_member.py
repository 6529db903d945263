"""A removed member serves only its status, because it receives no later revocation."""

import re
import subprocess
import sys

import pytest
import pytest_asyncio

from bitnexus import LedgerClient
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.node.api.routes import ROUTES
from tests.cluster.member_stage import has_removed_alarm
from tests.node.access_stage import bearer
from tests.node.api.route_rights import PUBLIC
from tests.node.books_stage import TOKENS
from tests.support.http_servers import http_client
from tests.support.in_process_cluster import running_cluster
from tests.support.waiting import until

STATUS = {"readCluster", "listMembers", "readAccess", "readMetrics"}
SUBJECTS = {"{index}": "0", "{id}": "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"}
REQUIRED = {
    "readTransactionByKey": {"key": "k"},
    "proveConsistency": {"from": 1},
    "findTransfers": {"reference": "r"},
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    """A cluster with Ada's account. `removed` and `leader` are the names of two nodes."""
    directory = tmp_path_factory.mktemp("cluster")
    async with running_cluster(directory, tokens=TOKENS, initial_chain_format=3) as cluster:
        cluster.leader, cluster.removed, _ = await cluster.leader_first()
        await cluster.nodes[cluster.leader].open_account("ada", currency="EUR")
        await cluster.catch_up()
        for name in (cluster.leader, cluster.removed):
            await cluster.serve(name)
        async with client(cluster, cluster.leader) as ledger:
            await ledger.remove_member(cluster.removed)
        await until(lambda: has_removed_alarm(cluster.nodes[cluster.removed]))
        yield cluster


def client(cluster, *names):
    urls = [cluster.servers[name].url for name in names]
    return LedgerClient(urls, token=cluster.secrets["admin"])


@pytest.mark.parametrize(
    "route",
    [route for route in ROUTES if route.operation_id not in PUBLIC],
    ids=lambda route: route.operation_id,
)
@pytest.mark.asyncio(loop_scope="module")
async def test_removed_member_refuses_every_route_except_its_status(cluster, route):
    path = re.sub(r"\{\w+\}", lambda name: SUBJECTS.get(name[0], "ada"), route.path)
    query = REQUIRED.get(route.operation_id, {})
    if any(parameter.name == "consistency" for parameter in route.parameters):
        query = query | {"consistency": "local"}
    request = {"params": query, "json": {} if route.body else None}
    async with http_client(cluster.servers[cluster.removed].url) as http:
        headers = bearer(cluster.secrets["admin"])
        response = await http.request(route.method, path, headers=headers, **request)
    if route.operation_id in STATUS:
        assert 200 == response.status_code
    else:
        assert 503 == response.status_code, response.text
        assert "removed" in response.json()["detail"]


@pytest.mark.asyncio(loop_scope="module")
async def test_client_continues_at_another_node(cluster):
    async with client(cluster, cluster.removed, cluster.leader) as ledger:
        assert "ada" == (await ledger.account("ada", consistency="local")).account
    async with client(cluster, cluster.removed, cluster.leader) as ledger:
        assert "bob" == (await ledger.open_account("bob", currency="EUR")).account


@pytest.mark.asyncio(loop_scope="module")
async def test_halted_member_still_serves_local_reads(cluster, monkeypatch):
    raft = cluster.nodes[cluster.leader]._parts.core.raft
    monkeypatch.setattr(raft, "alarm", AlarmCode.CORRUPT.alarm("planted"))
    async with client(cluster, cluster.leader) as ledger:
        assert "ada" == (await ledger.account("ada", consistency="local")).account


def test_directory_of_a_removed_member_can_be_exported(cluster, tmp_path):
    directory, file = cluster.configs[cluster.removed].data_dir, tmp_path / "export.jsonl"
    command = sys.executable, "-m", "bitnexus.cluster", "export", "--data-dir", directory
    # The exit code also reports whether the copy is current.
    subprocess.run([*command, "--output", file], check=False)
    assert '"ada"' in file.read_text()
