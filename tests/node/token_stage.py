"""A real cluster in this process whose nodes require tokens, and can stop and start."""

import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import httpx
from msgspec.structs import replace

from bitnexus import LedgerClient, Node
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.api.http.server import HttpServer
from bitnexus.node.keys.access import add_client
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from tests.node.access_stage import bearer
from tests.node.real_nodes import cluster_folders

WAIT_S = 60
RECORD = {"user_id": "ada", "kind": "k", "payload": 1}


class TokenCluster:
    """The nodes by number. Each access file has `admin`, `second` and the service `old`."""

    def __init__(self, directory, size, http, **settings):
        self.file, self.http = directory / "access.toml", http
        self.secrets = {
            name: add_client(self.file, name, ALL_RIGHTS) for name in ("admin", "second")
        }
        self.secrets["old"] = add_client(self.file, "old", frozenset({Right.READ, Right.RECORD}))
        self.configs = [
            replace(config, access_file=Path("access.toml"), **settings)
            for config in cluster_folders(directory, size)
        ]
        for config in self.configs:
            shutil.copy(self.file, config.access_file)
        self.nodes, self.servers = {}, {}

    async def start(self, *numbers):
        for number in numbers:
            config = self.configs[number]
            self.nodes[number] = node = Node(config)
            await node.start()
            self.servers[number] = HttpServer(
                node, "127.0.0.1", config.http_port, credentials=Credentials(config)
            )
            await self.servers[number].start()

    async def stop(self, *numbers):
        for number in numbers:
            if number in self.servers:
                await self.servers.pop(number).stop()
            await self.nodes.pop(number).stop()

    def client(self, number=0, name="admin", **options):
        options = {"timeout_s": WAIT_S} | options
        return LedgerClient(self.servers[number].url, token=self.secrets[name], **options)

    async def issue(self, name, at=0, *, may=("read", "record"), **limits):
        async with self.client(at) as ledger:
            made = await ledger.issue_token(name, may=may, **limits)
        self.secrets[name] = made.secret
        return made

    async def revoke(self, name, at=0, *, by="admin", **options):
        async with self.client(at, by, **options) as ledger:
            return await ledger.revoke_token(name)

    async def tokens(self, at=0, **options):
        async with self.client(at) as ledger:
            return [one async for one in ledger.tokens(**options)]

    async def send(self, number, name, method, path, body=None, **query):
        url, headers = self.servers[number].url + path, bearer(self.secrets.get(name, name))
        return await self.http.request(method, url, json=body, params=query, headers=headers)

    async def write(self, number, name, timeout_ms=WAIT_S * 1000):
        """Return the status of a plain record that is sent with a token."""
        path = "/api/v1/ledger/transactions"
        return (
            await self.send(number, name, "POST", path, RECORD, timeout_ms=timeout_ms)
        ).status_code

    async def read(self, number, name, **query):
        path = "/api/v1/ledger/transactions/ada"
        return (await self.send(number, name, "GET", path, **query)).status_code

    async def leader_first(self):
        """Return the numbers of the nodes, starting with the leader."""
        await self.catch_up()
        return sorted(self.nodes, key=lambda at: self.nodes[at].status().role != "leader")

    async def catch_up(self):
        for node in self.nodes.values():
            await node.read_barrier(timeout_s=WAIT_S)


@asynccontextmanager
async def token_cluster(directory, size=3, *, chain_format=4, **settings):
    async with AsyncExitStack() as stack:
        http = await stack.enter_async_context(httpx.AsyncClient(trust_env=False, timeout=90))
        cluster = TokenCluster(directory, size, http, initial_chain_format=chain_format, **settings)
        stack.push_async_callback(lambda: cluster.stop(*cluster.nodes))
        await cluster.start(*range(size))
        while any(node.chain_format < chain_format for node in cluster.nodes.values()):
            node = min(cluster.nodes.values(), key=lambda one: one.chain_format)
            await node.wait_applied(node.applied_index + 1, timeout_s=WAIT_S)
        await cluster.catch_up()
        yield cluster
