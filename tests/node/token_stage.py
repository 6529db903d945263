"""Requests that issue, revoke and use tokens at the nodes of an `InProcessCluster`."""

from contextlib import asynccontextmanager

from bitnexus import LedgerClient
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from tests.node.access_stage import bearer
from tests.support.http_servers import http_client
from tests.support.in_process_cluster import InProcessCluster

WAIT_S = 60
RECORD = {"user_id": "ada", "kind": "k", "payload": 1}
TOKENS = {
    "admin": (ALL_RIGHTS, ()),
    "second": (ALL_RIGHTS, ()),
    "old": (frozenset({Right.READ, Right.RECORD}), ()),
}


class TokenCluster(InProcessCluster):
    """A cluster with `TOKENS`, whose nodes are addressed by number instead of by name."""

    def __init__(self, directory, size, http, **settings):
        super().__init__(directory, size, http=True, tokens=TOKENS, **settings)
        self.configs, self.http = dict(enumerate(self.configs.values())), http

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


@asynccontextmanager
async def token_cluster(directory, size=3, *, chain_format=4, **settings):
    settings["initial_chain_format"] = chain_format
    async with http_client() as http, TokenCluster(directory, size, http, **settings) as cluster:
        for number in range(size):  # keeps `nodes` in this order
            await cluster.start(number)
        while any(node.chain_format < chain_format for node in cluster.nodes.values()):
            node = min(cluster.nodes.values(), key=lambda one: one.chain_format)
            await node.wait_applied(node.applied_index + 1, timeout_s=WAIT_S)
        await cluster.catch_up()
        yield cluster
