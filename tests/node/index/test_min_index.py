"""Reads with `min_index` are served immediately, wait for the block, or time out."""

import asyncio

import pytest

from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.outcomes import BehindError
from bitnexus.node.runtime.node import Node
from tests.node.api_fixture import TRANSACTIONS, problem_of
from tests.node.real_nodes import cluster_folders

ID = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"
READS = [f"{TRANSACTIONS}/alice", f"/api/v1/ledger/receipts/{ID}"]


@pytest.mark.parametrize("path", READS)
@pytest.mark.parametrize("consistency", ["local", "linearizable"])
@pytest.mark.asyncio
async def test_read_of_an_applied_block_is_served_immediately(stage, path, consistency):
    await stage.record(id=ID)
    last = str(stage.node.applied_index)

    for index in ("0", last):
        response = await stage.get(path, consistency=consistency, min_index=index)
        assert 200 == response.status_code


@pytest.mark.parametrize("path", READS)
@pytest.mark.parametrize("consistency", ["local", "linearizable"])
@pytest.mark.asyncio
async def test_read_of_a_block_that_does_not_arrive_is_refused(stage, path, consistency):
    """The 503 names the block and a retry delay, and stale data is never returned."""
    beyond = str(stage.node.applied_index + 1)
    response = await stage.get(path, consistency=consistency, min_index=beyond, timeout_ms="1500")

    detail = problem_of(response, 503, "unavailable")["detail"]
    assert f"block {beyond} is not applied here" in detail
    assert "1" == response.headers["retry-after"]


@pytest.mark.asyncio
async def test_no_leader_is_needed_for_a_local_read(stage):
    """`min_index` exists so that sessions can continue without a leader."""
    await stage.record()
    stage.node.leader = None
    last = str(stage.node.applied_index)

    response = await stage.get(READS[0], consistency="local", min_index=last)
    assert last == str(response.json()["read_index"])


@pytest.mark.asyncio
async def test_python_client_sends_min_index(stage):
    await stage.record()
    async with LedgerClient([stage.server.url]) as client:
        page = await client.history_page("alice", consistency="local", min_index=1)
    assert 1 == page.read_index


@pytest.mark.asyncio
async def test_a_node_waits_until_the_block_is_applied(tmp_path):
    """A cancelled waiter leaves no state behind."""
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        await node.read_barrier(timeout_s=5)
        following = node.applied_index + 1
        with pytest.raises(BehindError, match=f"did not apply block {following} within"):
            await node.wait_applied(following, timeout_s=0.05)
        assert 0 == len(node._parts.core.loop._applied_waiters)

        waiting = asyncio.create_task(node.wait_applied(following, timeout_s=5))
        receipt = await node.record_transaction(user_id="ada", kind="note", payload=1)
        assert following == receipt.index
        assert await waiting >= receipt.index
