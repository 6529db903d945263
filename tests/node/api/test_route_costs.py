"""Every route has bounded steps, memory, reads and responses on a ledger of the costliest values.

A new route needs a case in `route_cases.py`, or in `costly_ledger.py` if it writes. A new field of
a request body needs its costliest value in `costly_ledger.py`. Run with `-s` to see the costs.
"""

import asyncio
import math
from contextlib import AsyncExitStack
from types import SimpleNamespace

import msgspec
import pytest
import pytest_asyncio

from bitnexus import LedgerClient
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from tests.node.access_stage import bearer
from tests.node.api import costly_ledger
from tests.node.api.route_cases import ROUTE_OF, Case, build_request, read_cases, send
from tests.node.api.work_meter import MIB, READ_LIMITS, WorkMeter
from tests.support.http_servers import http_client
from tests.support.in_process_cluster import running_cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")

WRITE_LIMITS = {
    "step_units": 600_000,
    "memory_bytes": 64 * MIB,
    "read_bytes": 40 * MIB,
    "size": 20 * MIB,
}
BLOCK_LIMITS = READ_LIMITS | {"memory_bytes": 80 * MIB, "size": 12 * MIB}
"""An event is a whole block, and the memory includes the shared caches of blocks and events."""
COSTLY_SEARCHES = [
    {f"metadata.{number}": "1" for number in range(250)},
    {"memo": "\1" * 1023 + "a"},
    {"max_amount": "0", "currency": costly_ledger.CURRENCY},
    {"max_amount": "0", "outcome": "declined"},
    {"max_amount": "0", "forced": "true"},
]
"""Searches of the whole ledger that find nothing, so that only the budget ends their pages."""


def limits_of(route, case):
    if route.method != "GET":
        return WRITE_LIMITS
    if case.query.get("by", "date" if route.operation_id == "getStatement" else "") == "date":
        return READ_LIMITS | {"read_bytes": math.inf}  # it scans while the date index is behind
    return BLOCK_LIMITS if route.operation_id in {"followBlocks", "listBlocks"} else READ_LIMITS


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def stage(tmp_path_factory):
    tokens = {
        "admin": (ALL_RIGHTS | {Right.FORCE}, ()),
        "reader": (frozenset({Right.READ}), ["c:*"]),
    }
    running = running_cluster(tmp_path_factory.mktemp("costly"), 1, tokens=tokens)
    async with running as cluster, AsyncExitStack() as stack:
        node, (admin, reader) = cluster.nodes["node1"], cluster.secrets.values()
        await node.switch_format(5, timeout_s=60)
        meter = WorkMeter(stack.enter_context(pytest.MonkeyPatch.context()))
        server = await cluster.serve("node1")
        client = http_client(server.url, headers=bearer(admin), timeout=600)
        http = await stack.enter_async_context(client)
        of, feed = await costly_ledger.fill(http, node), server.service.api.events
        cases = read_cases(of) | costly_ledger.write_cases(node.cluster_id)
        cases["listActivity"] += [Case(None, one) for one in COSTLY_SEARCHES]
        yield SimpleNamespace(
            node=node, http=http, feed=feed, meter=meter, cases=cases, reader=reader, of=of
        )


def token_for(stage, route, case):
    """Return the header of the scoped reader if it may send the request."""
    is_whole_stream = route.operation_id == "followBlocks" and "user_prefix" not in case.query
    is_allowed = route.method == "GET" and route.for_users and not is_whole_stream
    return bearer(stage.reader) if is_allowed else None


@pytest.mark.parametrize(
    "route", sorted(ROUTES, key=lambda one: one.method != "GET"), ids=lambda one: one.operation_id
)
async def test_a_route_stays_within_the_limits(stage, route):
    assert stage.cases.get(route.operation_id), "the route needs a case"
    excess, cases = {}, list(stage.cases[route.operation_id])
    for number, case in enumerate(cases):
        request = build_request(stage.http, route, case, token_for(stage, route, case))
        with stage.meter.measure() as cost:
            status, size, start = await send(stage.http, request)
            while stage.feed._streams or stage.feed._reading:  # a stream reads ahead
                await asyncio.gather(asyncio.sleep(0), *stage.feed._reading.values())
        costs, limits = vars(cost) | {"size": size}, limits_of(route, case)
        print(route.operation_id, number, status, costs)  # noqa: T201 - shown with -s
        assert status in case.statuses, start
        excess |= {(number, name): costs[name] for name in limits if costs[name] > limits[name]}
        if status == 413 and case.body:  # also measure a batch that is near the limit
            (field, items), *_ = case.body.items()
            assert items, start
            cases.append(case._replace(body=case.body | {field: items[: len(items) // 2]}))
    assert {} == excess


def keys_in(value):
    if isinstance(value, dict):
        return set(value).union(*(keys_in(item) for key, item in value.items() if key))
    return keys_in(value[0]) if isinstance(value, list) and value else set()


async def test_every_field_of_a_request_body_has_a_case(stage):
    _, schemas = msgspec.json.schema_components([one for route in ROUTES for one in route.body])
    fields = {name for schema in schemas.values() for name in schema.get("properties", ())}
    bodies = [case.body for cases in stage.cases.values() for case in cases]
    assert set() == fields.difference(*map(keys_in, bodies))


@pytest.mark.parametrize("name", ["readTransfer", "proveDecision"])
async def test_concurrent_reads_of_one_item_share_a_memory_limit(stage, name):
    request = build_request(stage.http, ROUTE_OF[name], stage.cases[name][-1])
    with stage.meter.measure() as cost:
        responses = await asyncio.gather(*(send(stage.http, request) for _ in range(60)))
    assert {200} == {status for status, _, _ in responses}
    assert cost.memory_bytes < 36 * MIB


async def test_the_client_and_the_node_return_whole_lists_from_short_pages(stage, monkeypatch):
    monkeypatch.setattr("bitnexus.node.books.read_budget.RETURNED_BYTES", 100_000)
    names, note = sorted(n for n in costly_ledger.WIDE if n[3] == "4"), costly_ledger.NOTES[1]
    async with LedgerClient(
        [str(stage.http.base_url)], token=stage.reader, timeout_s=600
    ) as client:
        for ledger in (client, stage.node):
            assert names == [one.account async for one in ledger.accounts("c:w4")]
            accounts = await asyncio.gather(*(ledger.account("c:e") for _ in range(100)))
            assert [note] * 100 == [one.metadata for one in accounts]


async def test_a_sample_of_large_entries_is_coarser_but_covers_the_history(stage):
    request = build_request(stage.http, ROUTE_OF["sampleBalances"], *stage.cases["sampleBalances"])
    sample = (await stage.http.send(request)).json()
    newest = (await stage.node.account(stage.of.payer)).version
    versions = [one["version"] for one in reversed(sample["balances"])]
    assert sample["step"] > 1
    assert list(range(newest, 0, -sample["step"])) == versions
