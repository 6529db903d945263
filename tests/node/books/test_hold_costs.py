"""A list of holds reads only the holds that it returns."""

from unittest.mock import patch

import pytest
import pytest_asyncio

from bitnexus.node.books.account_views import Recorded
from bitnexus.node.runtime.node import Node
from tests.node.books.dated_history import wait_saved
from tests.node.real_nodes import cluster_folders

pytestmark = pytest.mark.asyncio(loop_scope="module")

MANY = 1_500


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(always_indexed, tmp_path_factory):
    (config,) = cluster_folders(tmp_path_factory.mktemp("holds"), 1, initial_chain_format=3)
    async with Node(config) as node:
        for name in ("maker", "guest", "shop", "idle"):
            await node.open_account(name, currency="EUR", floor=None, timeout_s=60)
        order = await node.transfer("maker", "shop", MANY + 1, "EUR", hold_s=86_400, timeout_s=60)
        async with node.batch(timeout_s=60) as batch:
            for _ in range(MANY):
                batch.capture(order.id, amount=1, final=False)
        async with node.batch(timeout_s=60) as batch:
            for _ in range(MANY):
                batch.transfer("guest", "shop", 1, "EUR", hold_s=86_400)
        # After this capture, the account is not indexed by date.
        await node.increase(order.id, amount=1, timeout_s=60)
        await node.capture(order.id, amount=1, final=False, date="2020-01-01", timeout_s=60)
        await wait_saved(node)
        yield node


@pytest.mark.parametrize(
    ("direction", "name", "count"),
    [
        ("outgoing", "maker", 1),
        ("outgoing", "guest", 5),
        ("incoming", "shop", 5),
        ("incoming", "idle", 0),
    ],
)
async def test_a_page_costs_a_few_reads_per_hold(node, direction, name, count):
    read, queries = getattr(node.books.holds, direction), node._parts.core.queries
    start = {"before" if direction == "outgoing" else "after": None}
    records = node.metrics["date_index_records_read_total"]
    with (
        patch.object(Recorded, "decode", wraps=Recorded.decode) as decode,
        patch.object(queries, "listed", wraps=queries.listed) as look_up,
    ):
        holds, _ = await read(name, node.applied_index, limit=5, scope=None, **start)
    assert count == len(holds)
    assert decode.call_count <= 3 * count
    assert look_up.call_count <= 3 * count
    assert node.metrics["date_index_records_read_total"] - records <= 8
