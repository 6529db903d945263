"""Reads that must be as new as a block: answered at once, waited for, or refused in time."""

import asyncio

import pytest

from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.outcomes import BehindError
from bitnexus.node.runtime.node import Node
from tests.node.api_fixture import TRANSACTIONS, problem_of, stage
from tests.node.real_nodes import cluster_folders

__all__ = ["stage"]

ID = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"
READS = [f"{TRANSACTIONS}/alice", f"/api/v1/ledger/receipts/{ID}"]


@pytest.mark.parametrize("path", READS)
@pytest.mark.parametrize("consistency", ["local", "linearizable"])
@pytest.mark.asyncio
async def test_a_block_that_is_applied_is_answered_at_once(stage, path, consistency):
    """The block of a receipt, or any before it."""
    await stage.record(id=ID)
    last = str(stage.node.applied_index)

    for index in ("0", last):
        response = await stage.get(path, consistency=consistency, min_index=index)
        assert 200 == response.status_code


@pytest.mark.parametrize("path", READS)
@pytest.mark.parametrize("consistency", ["local", "linearizable"])
@pytest.mark.asyncio
async def test_a_block_that_does_not_come_is_refused(stage, path, consistency):
    """503 that names the block and when to ask again: never an older answer."""
    beyond = str(stage.node.applied_index + 1)
    response = await stage.get(path, consistency=consistency, min_index=beyond, timeout_ms="1500")

    detail = problem_of(response, 503, "unavailable")["detail"]
    assert f"block {beyond} is not applied here" in detail
    assert "1" == response.headers["retry-after"]


@pytest.mark.asyncio
async def test_no_leader_is_needed_for_a_local_read(stage):
    """That is what `min_index` is for: sessions go on where nobody leads."""
    await stage.record()
    stage.node.leader = None
    last = str(stage.node.applied_index)

    response = await stage.get(READS[0], consistency="local", min_index=last)
    assert last == str(response.json()["read_index"])


@pytest.mark.asyncio
async def test_the_client_asks_for_it(stage):
    """The Python client passes it on."""
    await stage.record()
    async with LedgerClient([stage.server.url]) as client:
        page = await client.history_page("alice", consistency="local", min_index=1)
    assert 1 == page.read_index


@pytest.mark.asyncio
async def test_a_node_waits_until_the_block_is_applied(tmp_path):
    """The answer comes with the block; who gives up leaves nothing behind."""
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        await node.read_barrier(timeout_s=5)
        following = node.applied_index + 1
        with pytest.raises(BehindError, match=f"did not apply block {following} within"):
            await node.wait_applied(following, timeout_s=0.05)
        assert 0 == len(node._loop._applied_waiters)

        waiting = asyncio.create_task(node.wait_applied(following, timeout_s=5))
        receipt = await node.record_transaction(user_id="ada", kind="note", payload=1)
        assert following == receipt.index
        assert await waiting >= receipt.index
