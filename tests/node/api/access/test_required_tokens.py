"""A member without an access file serves no client if its cluster requires tokens."""

import asyncio
import re
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from bitnexus import LedgerClient
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.config import TOKENS_REQUIRED_FILE, load_config
from bitnexus.node.keys.access import add_client
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from bitnexus.node.runtime import token_requirement
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.parts.peers import Peers
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.node.token_stage import RECORD, WAIT_S
from tests.support.http_servers import http_client
from tests.support.in_process_cluster import InProcessCluster
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio

TOKENS = {"admin": (ALL_RIGHTS, ())}
SUBMIT = "/api/v1/ledger/transactions"


def remove_access_file(cluster, name):
    cluster.configs[name] = replace(cluster.configs[name], access_file=None)


@asynccontextmanager
async def administrator(cluster):
    url, token = cluster.servers["node1"].url, cluster.secrets["admin"]
    async with LedgerClient(url, token=token, timeout_s=WAIT_S) as ledger:
        yield ledger


def init_node(directory, *options):
    peer, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    words = "--data-dir", directory, "--name", "new", "--peer", peer, "--http", http
    return run("node", "init", *words, *options)


async def edited(cluster, _):
    await cluster.start("node1")
    await cluster.stop("node1")
    remove_access_file(cluster, "node1")
    await cluster.start("node1")
    return "node1"


async def joined(cluster, _):
    await cluster.start("node1")
    await cluster.join("new")
    return "new"


async def joined_and_restarted_alone(cluster, patch):
    await joined(cluster, patch)
    await cluster.stop("node1", "new")
    await cluster.start("new")
    return "new"


async def joined_to_an_embedded_node(cluster, _):
    cluster.nodes["node1"] = Node(cluster.configs["node1"])
    await cluster.nodes["node1"].start()
    await cluster.join("new")
    return "new"


async def joined_to_version_0_13(cluster, patch):
    patch.setattr(Peers, "_hello", lambda peers, peer: peers.key_guard.hello(peer))
    await joined(cluster, patch)
    await until(lambda: cluster.nodes["new"].token_state.is_required)
    return "new"


async def with_only_the_chain(cluster, _):
    """Like a node after an upgrade, an adoption or a restore, it has saved no requirement."""
    await cluster.start("node1")
    async with administrator(cluster) as ledger:
        await ledger.issue_token("reader", may="read")
    await cluster.stop("node1")
    (cluster.configs["node1"].data_dir / TOKENS_REQUIRED_FILE).unlink()
    remove_access_file(cluster, "node1")
    await cluster.start("node1")
    await cluster.catch_up()
    return "node1"


async def restored_with_only_tokens_of_the_file(cluster, _):
    await cluster.start("node1")
    async with administrator(cluster) as ledger:
        await ledger.open_account("ada", currency="EUR")
    await cluster.stop("node1")
    old = cluster.configs["node1"].data_dir
    backup, new = old.with_name("backup"), old.with_name("new")
    assert 0 == run("backup", "--data-dir", old, "--output", backup).code
    assert 0 == init_node(new, "--from-backup", backup).code
    cluster.configs["new"] = load_config(new)
    await cluster.start("new")
    return "new"


async def with_a_full_disk(cluster, patch):
    def fail(*_):
        raise OSError("no space left on device")

    patch.setattr(token_requirement, "write_atomically", fail)
    return await joined(cluster, patch)


@pytest.mark.parametrize(
    "create",
    [
        edited,
        joined,
        joined_and_restarted_alone,
        joined_to_an_embedded_node,
        joined_to_version_0_13,
        with_only_the_chain,
        restored_with_only_tokens_of_the_file,
        with_a_full_disk,
    ],
)
async def test_member_refuses_every_route_that_needs_a_token(tmp_path, monkeypatch, create):
    options = {"http": True, "tokens": TOKENS, "initial_chain_format": 4}
    async with InProcessCluster(tmp_path, 1, **options) as cluster:
        name = await create(cluster, monkeypatch)
        async with http_client(cluster.servers[name].url) as http:
            for route in ROUTES:
                if route.needs or route.path == "/readyz":
                    response = await http.request(route.method, re.sub("{.*?}", "a", route.path))
                    assert 503 == response.status_code, route.operation_id
                    assert "set access_file" in response.json()["detail"], route.operation_id
            assert 200 == (await http.get("/livez")).status_code
        assert any(alarm.startswith("ACCESS") for alarm in cluster.nodes[name].alarms)


async def test_write_from_before_the_first_contact_is_not_recorded(tmp_path):
    async with InProcessCluster(tmp_path, 2, http=True, tokens=TOKENS) as cluster:
        remove_access_file(cluster, "node2")
        await cluster.start("node2")
        async with http_client(cluster.servers["node2"].url) as http:
            query = {"wait": "accepted", "timeout_ms": WAIT_S * 1000}
            assert 202 == (await http.post(SUBMIT, json=RECORD, params=query)).status_code
        await cluster.start("node1")
        await until(lambda: cluster.servers["node2"].closed_reason)
        # The embedding program holds the member's key, so it needs no token.
        await cluster.nodes["node2"].record_transaction(
            user_id="ada", kind="later", payload=1, timeout_s=WAIT_S
        )
        async with administrator(cluster) as ledger:
            assert ["later"] == [record.kind async for record in ledger.transactions("ada")]


async def test_cluster_without_tokens_stays_open(tmp_path):
    async with InProcessCluster(tmp_path, 1, http=True) as cluster, http_client() as http:
        await joined(cluster, None)
        for server in cluster.servers.values():
            query = {"timeout_ms": WAIT_S * 1000}
            assert (
                201 == (await http.post(server.url + SUBMIT, json=RECORD, params=query)).status_code
            )
    assert [] == list(tmp_path.rglob(TOKENS_REQUIRED_FILE))


async def test_only_a_voter_makes_an_open_cluster_require_tokens(tmp_path):
    async with InProcessCluster(tmp_path, 1) as cluster:
        add_client(cluster.access_file, "reader", frozenset({Right.READ}))
        await cluster.start("node1")
        member = cluster.invite("replica")
        guarded = replace(cluster.configs["replica"], access_file=cluster.access_file)
        cluster.configs["replica"] = replace(guarded, read_replica=True)
        await cluster.start("replica")
        await cluster.serve("replica")
        await cluster.change(lambda admin: admin.add(member, timeout_s=WAIT_S))
        founder = cluster.nodes["node1"]
        await until(lambda: founder._parts.peers.monitor.tracker.last_report(member.public_key))
        assert not founder.token_state.is_required

        await cluster.stop("replica")
        await cluster.change(lambda admin: admin.remove("replica", timeout_s=WAIT_S))
        await cluster.start("replica")
        log = cluster.nodes["replica"]._parts.core.raft.log
        await until(lambda: member.public_key in log.roster.former(log.commit_index))
        assert not founder.token_state.is_required

        member = cluster.invite("voter")
        cluster.configs["voter"] = replace(
            cluster.configs["voter"], access_file=guarded.access_file
        )
        await cluster.start("voter")
        await cluster.serve("voter")
        await cluster.change(lambda admin: admin.add(member, timeout_s=WAIT_S))
        await until(lambda: founder.token_state.is_required)


async def test_join_needs_an_access_file(tmp_path, monkeypatch):
    async with InProcessCluster(tmp_path, 1, http=True, tokens=TOKENS) as cluster:
        await cluster.start("node1")
        monkeypatch.setenv("BITNEXUS_TOKEN", cluster.secrets["admin"])
        join = tmp_path / "new", "--join", cluster.servers["node1"].url
        assert "--access" in (await asyncio.to_thread(init_node, *join)).error
        assert not (tmp_path / "new").exists()
        assert (
            0 == (await asyncio.to_thread(init_node, *join, "--access", cluster.access_file)).code
        )
