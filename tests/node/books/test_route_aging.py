"""After a restart, no read route touches more blocks or index records in an older ledger.

The routes come from the route table, and their requests from `route_cases.py`. The older ledger has
six times the payments, and the same reported day. Run with `-s` to see the counts.

Three requests scan the chain and have no case: `activity?account=` for a rarely used account,
unless it selects declines, a search without `under`, and a block by its hash. The manual states
these limits.
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path

import httpx
import pytest
import pytest_asyncio
from msgspec.structs import replace

from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.books import read_budget
from bitnexus.node.books.account_tree import AccountTree
from bitnexus.node.books.booking_dates import DateOrders
from bitnexus.node.books.queries import QueryService
from bitnexus.node.config import load_config
from bitnexus.node.keys.access import add_client
from bitnexus.node.protocol.rights import ALL_RIGHTS
from bitnexus.node.runtime.node import Node
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.sorted_runs.runs import RunReader
from tests.node.access_stage import bearer
from tests.node.api.route_cases import READS, Case, Subjects, build_request, read_cases, send
from tests.node.books.dated_history import wait_saved
from tests.support.http_servers import http_api
from tools.bench import old_ledger

pytestmark = pytest.mark.asyncio(loop_scope="module")

PAYMENTS = 700, 4_200
LIMIT = 10
SLACK = 25
"""Allows for deeper trees and for blocks that happen to be cached."""
PAYER = "customers:0000"


def count_reads(patch, counts):
    """Count reads of blocks, also from memory, and of the main index's chunks and places."""

    def count(owner, name, kind, weight=lambda _: 1):
        method = getattr(owner, name)

        def counted(*arguments, **options):
            result = method(*arguments, **options)
            counts[kind] += weight(result)
            return result

        patch.setattr(owner, name, counted)

    for name in ("cached_block", "block", "stored_transactions", "_read_header", "_read_parts"):
        count(ChainStore, name, "blocks")
    count(RunReader, "chunk_at", "records")
    count(QueryService, "listed", "records", lambda places: len(places) // 50)


async def serve(stack, config, token):
    node = await stack.enter_async_context(Node(config))
    access = replace(config, access_file=Path("access.toml"))
    server = await stack.enter_async_context(http_api(node, credentials=Credentials(access)))
    http = httpx.AsyncClient(
        base_url=server.url, headers=bearer(token), timeout=600, trust_env=False
    )
    await wait_saved(node)
    while node._parts.core.replica.books.applied.is_scanning:  # noqa: ASYNC110 - it has no event
        await asyncio.sleep(0)
    return node, server.service.api, await stack.enter_async_context(http)


async def add_subjects(http, ledger):
    """Add what an old ledger lacks, including an entry that is dated 9999."""

    async def post(path, body):
        response = await http.post(f"/api/v1/ledger/{path}?timeout_ms=60000", json=body)
        return response.raise_for_status().json()

    await post("transfers/deposit-0/increase", {"id": "longer", "hold_s": 600})
    late = {"from": PAYER, "to": old_ledger.FEES, "amount": "1", "currency": "EUR"}
    members = [{"transfer": late | {"id": f"late-{n}", "date": "9999-12-31"}} for n in range(2)]
    await post("operations", {"operations": members, "atomic": True})
    record = {"user_id": old_ledger.USER, "kind": "review", "key": "k", "payload": {}}
    return Subjects(
        payer=PAYER,
        payee=old_ledger.FEES,
        searched="merchants:rare",
        name_lists=[[PAYER, old_ledger.FEES]],
        hold="deposit-0",
        reversal=(await post("transfers/rare-0/reverse", {"id": "refund"}))["id"],
        member="late-0",
        reference="rare-0",
        day=str(ledger.last_day - timedelta(1)),
        user=old_ledger.USER,
        kind="review",
        key="k",
        record=(await post("transactions", record))["id"],
        blocks=[ledger.last_index],  # a stream reads ahead from here
    )


async def measure(path, payments, counts):
    """Return the counts of each case, by operation id."""
    ledger, costs = old_ledger.build(path, payments), {}
    config = load_config(path / "node1")
    token = add_client(config.data_dir / "access.toml", "admin", ALL_RIGHTS, all_accounts=True)
    async with AsyncExitStack() as stack:
        node, _, http = await serve(stack, config, token)
        cases = read_cases(of := await add_subjects(http, ledger))
        past = {"by": "date", "at_index": ledger.last_index * 3 // 4}
        cases["readAccount"].append(Case(of.payee, past | {"at": of.day, "by": "time"}))
        cases["listActivity"].append(Case(None, {"outcome": "declined", "account": PAYER}))
        cases["listActivity"].append(Case(None, {"under": "merchants:rare"}))
        cases["getStatement"].append(Case(of.payee, past | {"from": of.day, "to": of.day}))
        await wait_saved(node)
    async with AsyncExitStack() as stack:
        node, api, http = await serve(stack, config, token)
        for route in sorted(READS, key=lambda one: one.operation_id == "followBlocks"):
            limit = {one.name: LIMIT for one in route.parameters if one.name == "limit"}
            for case in cases[route.operation_id]:
                node.books.dates._orders = DateOrders()
                vars(api.tree).update(vars(AccountTree()))
                counts.clear()
                counts["dates"] -= node._parts.core.dates._records_read
                request = build_request(http, route, case._replace(query=case.query | limit))
                status, _, start = await send(http, request)
                assert status in case.statuses, start
                counts["dates"] += node._parts.core.dates._records_read
                costs.setdefault(route.operation_id, []).append(counts.copy())
    return costs


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ages(always_indexed, tmp_path_factory):
    base, counts = tmp_path_factory.mktemp("ages"), Counter()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(old_ledger, "MONTH_PAYMENTS", 150)
        patch.setattr(old_ledger, "_LANDMARKS", 1)
        patch.setattr(old_ledger, "_CUSTOMERS", (PAYER,))
        patch.setattr(old_ledger, "_MERCHANTS", ("merchants:00", "merchants:01"))
        patch.setattr(read_budget, "SEARCHED_BYTES", 1 << 30)  # a short page would hide a scan
        count_reads(patch, counts)
        return [await measure(base / str(one), one, counts) for one in PAYMENTS]


@pytest.mark.parametrize("name", [route.operation_id for route in READS])
async def test_a_read_costs_the_same_in_an_older_ledger(ages, name):
    growth = {}
    for number, (young, old) in enumerate(zip(*(one[name] for one in ages), strict=True)):
        print(name, number, {kind: (young[kind], old[kind]) for kind in +old})  # noqa: T201 - shown with -s
        growth |= {
            (number, kind): old[kind] for kind in old if old[kind] > 1.5 * young[kind] + SLACK
        }
    assert {} == growth
