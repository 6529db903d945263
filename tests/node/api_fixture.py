"""The HTTP API of an in-memory node on a free port, with an HTTP client."""

from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

import httpx
import pytest_asyncio

from bitnexus.node.api.http.server import HttpServer
from bitnexus.node.client.ledger import LedgerClient
from tests.node.fake_ledger import FakeNode
from tests.support.http_servers import http_api, http_client

TRANSACTIONS = "/api/v1/ledger/transactions"
PROBLEM = "application/problem+json"


@dataclass
class Stage:
    """A node, its HTTP server and a client."""

    node: FakeNode
    server: HttpServer
    http: httpx.AsyncClient
    faults: list[BaseException] = field(default_factory=list)

    async def record(self, user_id="alice", payload=1, **members):
        """Record one transaction and return its receipt."""
        body = {"user_id": user_id, "kind": "deposit", "payload": payload, **members}
        response = await self.http.post(TRANSACTIONS, json=body)
        assert 201 == response.status_code
        return response.json()

    async def post(self, body, query="", **headers):
        """Post raw bytes as JSON."""
        all_headers = {"content-type": "application/json", **headers}
        return await self.http.post(f"{TRANSACTIONS}{query}", content=body, headers=all_headers)

    async def get(self, path, **parameters):
        return await self.http.get(path, params=parameters)

    async def pages(self, path, **parameters):
        """Return all pages of a path."""
        pages = []
        while not pages or parameters["after"] is not None:
            pages.append((await self.get(path, **parameters)).json())
            parameters["after"] = pages[-1]["next"]
        return pages


@asynccontextmanager
async def api_stage():
    """Serve a new in-memory node, and stop the server at the end."""
    node = FakeNode()
    faults = []
    async with http_api(node, on_fault=faults.append) as server, http_client(server.url) as http:
        yield Stage(node, server, http, faults)
    assert [] == faults


@pytest_asyncio.fixture
async def stage():
    async with api_stage() as fresh:
        yield fresh


def problem_of(response, status, name):
    """Assert that a response has problem details of the given type, and return them."""
    assert (status, PROBLEM) == (response.status_code, response.headers["content-type"])
    problem = response.json()
    assert (status, f"urn:bitnexus:problem:{name}") == (problem["status"], problem["type"])
    assert problem["title"]
    assert problem["detail"]
    return problem


def twins(count):
    """Return nodes of one cluster with identical blocks."""
    return [FakeNode() for _ in range(count)]


@asynccontextmanager
async def http_apis(*nodes, **options):
    """Serve the HTTP API of each node."""
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(http_api(node, **options)) for node in nodes]


def client_of(servers, timeout_s=10.0):
    return LedgerClient([server.url for server in servers], timeout_s=timeout_s)
