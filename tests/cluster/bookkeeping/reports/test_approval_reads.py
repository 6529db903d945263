"""How `journal --authors` reads blocks: several at once, and also from a lagging node."""

import asyncio
from types import SimpleNamespace

import pytest

from bitnexus import LedgerClient
from bitnexus.cluster.bookkeeping.reports.approvals import Approvals
from bitnexus.node.client.errors import NotFoundError
from tests.support.in_process_cluster import running_cluster

pytestmark = pytest.mark.asyncio


async def test_only_small_blocks_are_read_concurrently():
    in_flight = set()
    company = {}

    async def block(index):
        in_flight.add(index)
        await asyncio.sleep(0)
        company[index] = len(in_flight)
        await asyncio.sleep(0)
        in_flight.remove(index)
        return index

    approvals = Approvals(SimpleNamespace(block=block))
    for index, count in enumerate([1] * 20 + [1_000] * 2):
        capture = SimpleNamespace(kind="capture", signers=[], reason=None, index=index)
        approvals.add([capture], SimpleNamespace(transaction_count=count, accounts=[], locks=[]))
    assert list(range(22)) == [index async for index in approvals.read_blocks()]
    assert [16] * 16 + [4] * 4 + [1] * 2 == list(company.values())


async def test_a_block_that_the_node_lacks_is_awaited(tmp_path):
    async with running_cluster(tmp_path, size=1, initial_chain_format=3) as cluster:
        ((name, node),) = cluster.nodes.items()
        server = await cluster.serve(name)
        index = (await node.open_account("ada", currency="EUR")).read_index + 1
        is_missed = asyncio.Event()

        class Client(LedgerClient):
            async def block(self, index):
                try:
                    return await super().block(index)
                except NotFoundError:
                    is_missed.set()
                    raise

        async def catch_up():
            await is_missed.wait()
            await node.open_account("bob", currency="EUR")

        async with Client([server.url]) as ledger, asyncio.TaskGroup() as tasks:
            tasks.create_task(catch_up())
            approvals = Approvals(ledger)
            approvals.blocks.add(index)
            assert [index] == [block.index async for block in approvals.read_blocks()]
