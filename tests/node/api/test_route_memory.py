"""On every route, a refused or abandoned request is freed without the garbage collector.

A request's body and its decoded forms are referenced by its connection, its job, its submission
and the frames in a traceback. None of these objects may outlive the request.
"""

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import quote, urlencode

import pytest
import pytest_asyncio

from bitnexus.node.api.http.connection import HttpConnection
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.api.http.jobs import Job
from bitnexus.node.api.messages.request import ApiRequest
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.config import NodeConfig
from bitnexus.node.keys.access import add_client
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from tests.node.api import costly_ledger
from tests.node.api.route_cases import Case, Subjects, read_cases
from tests.node.http_line import reset
from tests.node.leftovers import leftovers, without_collector
from tests.node.real_nodes import cluster_folders, start_all
from tests.support.http_servers import http_api

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.parametrize("route", ROUTES, ids=lambda one: one.operation_id),
]

HOLDERS = (HttpConnection, Job, ApiRequest, Submission, Exception, asyncio.CancelledError)
ABSENT = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"
SUBJECTS = Subjects(
    *("c:n", "c:e", "c:n", [["c:n"]], "c:hold", ABSENT, ABSENT, "r", costly_ledger.DAY),
    *("c:u", "k", "key", ABSENT, [1]),
)
NOTE = {"invoice": "x" * 20_000}
PAYMENT = costly_ledger.SMALL | {"date": costly_ledger.DAY, "metadata": NOTE}
RECORD = {"user_id": "c:u", "kind": "k", "payload": NOTE}
LISTS = {
    "recordBatch": [{"transactions": [RECORD] * 8}],
    "transferBatch": [{"transfers": [PAYMENT] * 8}],
    "recordOperations": [
        costly_ledger.listed("transfer", [PAYMENT] * 8, **options)
        for options in (
            {},
            {"atomic": True},
            {"dry_run": True},
            {"groups": [[{"transfer": PAYMENT}] * 2] * 2},
        )
    ],
}
"""Lists that take several steps, but far less time than the costliest lists."""


@pytest_asyncio.fixture(
    scope="module",
    loop_scope="module",
    params=["leader", pytest.param("no quorum", marks=pytest.mark.thorough)],
)
async def stage(request, tmp_path_factory):
    directory, has_quorum = tmp_path_factory.mktemp("memory"), request.param == "leader"
    file, rights = directory / "access.toml", frozenset({Right.READ, Right.PAY, Right.RECORD})
    tokens = {
        "admin": add_client(file, "admin", ALL_RIGHTS, all_accounts=True),
        "foreign": add_client(file, "foreign", rights, ["other:*"]),
        "dated": add_client(file, "dated", rights, ["c:*"], booking_days=1),
        "unknown": "unknown",
    }
    config = NodeConfig(data_dir=directory, name="node1", http_port=0, access_file=Path(file.name))
    async with AsyncExitStack() as stack:
        node, *others = await start_all(stack, cluster_folders(directory, 1 if has_quorum else 2))
        await node.switch_format(3, timeout_s=60)
        for name in ("c:n", "c:e"):
            await node.open_account(name, currency=costly_ledger.CURRENCY, decimals=2, floor=None)
        for other in others:
            await other.stop()
        server = await stack.enter_async_context(http_api(node, credentials=Credentials(config)))
        cases = read_cases(SUBJECTS) | costly_ledger.write_cases(node.cluster_id)
        lists = {name: [Case(body=one) for one in bodies] for name, bodies in LISTS.items()}
        cases |= costly_ledger.identified(lists)
        yield SimpleNamespace(server=server, tokens=tokens, cases=cases, has_quorum=has_quorum)


def cases_of(stage, route):
    """Yield each case of a route with its body. Metadata is large, but quick to decode."""
    for case in stage.cases[route.operation_id]:
        fields = case.body or {}
        is_costly = [name for name, one in fields.items() if one in costly_ledger.PAYLOADS]
        body = json.dumps(fields | dict.fromkeys(is_costly, NOTE)).encode()
        yield case, body if fields else b""


def encode(route, case, body, token, timeout_ms):
    subject = quote(str(case.subject), "")
    path = route.path.format_map({name: subject for name, _ in route.path_parameters})
    timeout = {one.name: timeout_ms for one in route.parameters if one.name == "timeout_ms"}
    return (
        f"{route.method} {path}?{urlencode(case.query | timeout)} HTTP/1.1\r\nHost: localhost\r\n"
        f"Authorization: Bearer {token}\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n\r\n"
    ).encode() + body


def damaged(body):
    """Return versions of a body that are refused at different depths of the decoder."""
    changes = [
        (b"}", b""),
        (b"}", b',"unknown":1}'),
        (b'": ', b'x": '),
        (b'"amount": "', b'"amount": "x'),
        (b'"date": "', b'"date": "x'),
        (b'"kind": "', b'"id": "x", "kind": "'),
        (b'"invoice"', b'"n": 1e999, "invoice"'),
        (b'"invoice"', b'"invoice": 1, "invoice"'),
        (b'"invoice"', b'"n": 0.12345678901234567890123, "invoice"'),
        (b'"invoice": "', b'"invoice": "\xff'),
        (b'"invoice": "', b'"invoice": "\\u0000'),
        (b'"c:u"', b'" c:u", "key": "new"'),
        (b'"invoice": "', b'"invoice": "' + b"x" * 70_000),
    ]
    return [new.join(body.rsplit(old, 1)) for old, new in changes if old in body]


async def send(stage, request, turns=None):
    """Reset the connection after the status or after `turns` iterations. Return the status."""
    reader, writer = await asyncio.open_connection(stage.server.host, stage.server.port)
    writer.write(request)
    for _ in range(turns or 0):
        await asyncio.sleep(0)
    status = None if turns else int((await reader.readline()).split()[1])
    reset(writer)
    await writer.wait_closed()
    assert [] == await leftovers(*HOLDERS), (status, turns, request[:100], request[-100:])
    return status


async def test_refused_request_is_freed(stage, route):
    timeout_ms, statuses = 60_000 if stage.has_quorum else 1, set()
    with without_collector():
        for case, body in cases_of(stage, route):
            requests = [(body, token) for token in stage.tokens.values()]
            requests += [(one, stage.tokens["admin"]) for one in damaged(body)]
            for one, token in requests:
                statuses.add(await send(stage, encode(route, case, one, token, timeout_ms)))
    assert 500 not in statuses
    assert not route.needs or 401 in statuses
    assert not route.body or {400, 422} <= statuses


async def test_request_that_misses_its_deadline_is_freed(stage, route, monkeypatch):
    monkeypatch.setattr("bitnexus.node.api.http.jobs.GRACE_S", -1)
    with without_collector():
        for case, body in cases_of(stage, route):
            await send(stage, encode(route, case, body, stage.tokens["admin"], 1))


async def test_abandoned_request_is_freed(stage, route):
    is_change = route.method != "GET" and not route.records  # it continues without its client
    with without_collector():
        for case, body in cases_of(stage, route):
            request = encode(route, case, body, stage.tokens["admin"], 1 if is_change else 60_000)
            await send(stage, request[:-1], turns=8)
            for turns in (2, 4, 7, 14, 30, 100):
                await send(stage, request, turns)
