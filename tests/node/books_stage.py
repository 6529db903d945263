"""Requests to the HTTP API of a follower in an `InProcessCluster` of three nodes."""

import itertools
import json
import operator
from contextlib import asynccontextmanager
from uuid import uuid4

import pytest_asyncio

from bitnexus import LedgerClient
from bitnexus.node.protocol.input.account_requests import FOLLOW_UP_SHAPES
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from tests.node.access_stage import bearer
from tests.support.http_servers import http_client
from tests.support.in_process_cluster import running_cluster

_NUMBERS = itertools.count()
_TELLER = frozenset({Right.READ, Right.RECORD, Right.TRANSFER})
TOKENS = {
    "admin": (ALL_RIGHTS, ()),
    "teller": (_TELLER, ()),
    "old": (frozenset({Right.READ, Right.RECORD}), ()),
    "recorder": (frozenset({Right.RECORD}), ()),
    "ada": (_TELLER, ["ada-*"]),
    "shop": (_TELLER, ["shop-*"]),
    "pay": (frozenset({Right.PAY}), ()),
    "manage": (frozenset({Right.MANAGE}), ()),
    "transfer": (frozenset({Right.TRANSFER}), ()),
    "read-lock": (frozenset({Right.READ, Right.LOCK}), ()),
    "pay-administer": (frozenset({Right.PAY, Right.ADMINISTER}), ()),
    "manage-administer": (frozenset({Right.MANAGE, Right.ADMINISTER}), ()),
    "transfer-administer": (frozenset({Right.TRANSFER, Right.ADMINISTER}), ()),
    "read-pay-force": (frozenset({Right.READ, Right.PAY, Right.FORCE}), ()),
    "shop-read-pay-force": (frozenset({Right.READ, Right.PAY, Right.FORCE}), ["shop-*"]),
    "ada-pay": (frozenset({Right.PAY}), ["ada-*"]),
    "ada-read-pay": (frozenset({Right.READ, Right.PAY}), ["ada-*"]),
    "ada-manage": (frozenset({Right.MANAGE}), ["ada-*"]),
    "eve": (_TELLER, ["eve-*"]),
    "pe-read": (frozenset({Right.READ}), ["pe*"]),  # this scope includes the user of period locks
    "market-read": (frozenset({Right.READ}), ["market:*"]),
}


class Books:
    """Sends requests with the tokens in `TOKENS`. `node` is the follower that serves them."""

    def __init__(self, node, server, http, tokens):
        self.node, self.http, self.tokens = node, http, tokens
        self.url, self.api = server.url, server.service.api

    async def send(self, method, path, body=None, *, token="admin", headers=None, **query):  # noqa: S107 - a name
        headers = bearer(self.tokens[token]) | (headers or {})
        if isinstance(body, str):
            headers["content-type"] = "application/json"
        elif method == "POST" and "idempotency-key" not in map(str.lower, headers):
            body = with_ids(path, body)
        content = {"content" if isinstance(body, str) else "json": body}
        return await self.http.request(method, path, params=query, headers=headers, **content)

    async def post(self, path, body=None, **options):
        return await self.send("POST", path, body, **options)

    async def get(self, path, **options):
        return await self.send("GET", path, **options)

    async def read(self, path, **options):
        response = await self.get(path, **options)
        assert 200 == response.status_code, response.text
        return response.json()

    async def pages(self, path, field, **options):
        page = await self.read(path, **options)
        items = page[field]
        while page["next"] is not None:
            page = await self.read(path, after=page["next"], **options)
            items += page[field]
        return items

    async def open(self, deposit="100"):
        """Open new EUR accounts, and return the names of a bank, of Ada and of a shop."""
        number = next(_NUMBERS)
        bank, ada, shop = (f"{name}-{number}" for name in ("bank", "ada", "shop"))
        for name in (bank, ada, shop):
            await self.node.open_account(name, currency="EUR", floor=None if name == bank else 0)
        if deposit:
            await self.node.transfer(bank, ada, deposit, "EUR")
        return bank, ada, shop


def with_ids(path, body):
    """Give each payment in the body of a POST a missing id, as the client libraries do."""
    action = str(path).partition("?")[0].rpartition("/")[2]
    if action in {"transfers", *FOLLOW_UP_SHAPES}:
        return _with_id(body or {})
    if action == "batch" and isinstance(body.get("transfers"), list | tuple):
        return body | {"transfers": list(map(_with_id, body["transfers"]))}
    if action == "operations" and "operations" in body and not body.get("dry_run"):
        body = body | {"operations": _list_with_ids(body["operations"], body.get("atomic"))}
        if "groups" in body:
            body["groups"] = [_list_with_ids(group, is_group=True) for group in body["groups"]]
    return body


def _list_with_ids(members, is_group):
    if not isinstance(members, list | tuple) or not all(
        isinstance(member, dict) for member in members
    ):
        return members
    named = [
        {
            kind: _list_with_ids(body, is_group=True) if kind == "atomic" else _with_id(body)
            for kind, body in member.items()
        }
        for member in members
    ]
    if not is_group:
        return named
    has_id = any(map(operator.eq, named, members))
    return members if has_id else [*named[:1], *members[1:]]


def _with_id(body):
    is_named = not isinstance(body, dict) or {"id", "key", "signatures"} & body.keys()
    return body if is_named else {"id": str(uuid4())} | body


def pay(source, target, amount, **more):
    return {"from": source, "to": target, "amount": amount, "currency": "EUR", **more}


@asynccontextmanager
async def served_books(directory, clients=TOKENS, size=3, **options):
    """Yield the `Books` of a follower, or of the only node."""
    options.setdefault("initial_chain_format", 3)
    async with running_cluster(directory, size, tokens=clients, **options) as cluster:
        *_, name = await cluster.leader_first()
        server = await cluster.serve(name)
        async with http_client(f"{server.url}/api/v1/ledger/") as http:
            yield Books(cluster.nodes[name], server, http, cluster.secrets)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("books")) as served:
        yield served


@pytest_asyncio.fixture(loop_scope="module")
async def ledger(books):
    async with LedgerClient([books.url], token=books.tokens["admin"]) as client:
        yield client


def declined(response, reason):
    assert (409, "urn:bitnexus:problem:declined") == (response.status_code, response.json()["type"])
    assert reason == response.json()["reason"]
    return response.json()


async def events(books, first, last, **query):
    """Return the events up to the first that has block `last`."""
    found, headers = [], bearer(books.tokens[query.pop("token")])
    async with books.http.stream(
        "GET", "events", params={"from": first, **query}, headers=headers
    ) as stream:
        async for line in stream.aiter_lines():
            if line.startswith("data: "):
                found.append(json.loads(line.removeprefix("data: ")))
                if found[-1]["index"] >= last:
                    return found
    raise AssertionError("the stream ended")


async def send_operations(books, *operations, token="admin", **options):  # noqa: S107 - a name
    return await books.post("operations", {"operations": operations, **options}, token=token)


def statuses(response):
    results = response.json()["results"]
    assert response.is_error == any("problem" in one for one in results), response.text
    return [
        one["problem"]["type"].rpartition(":")[2] if "problem" in one else one["status"]
        for one in results
    ]
