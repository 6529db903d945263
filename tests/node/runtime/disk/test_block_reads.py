"""A follower serves a block that it has received, even before a heartbeat announces the commit."""

from contextlib import AsyncExitStack

import pytest
from msgspec.structs import replace

from bitnexus.storage.errors import BlockNotFoundError
from tests.node.real_nodes import cluster_folders, start_all

RECORD = {"user_id": "ada", "kind": "k", "payload": 1, "timeout_s": 60}
TIMES = {"heartbeat_ms": 300, "election_timeout_min_ms": 1500, "election_timeout_max_ms": 2000}


@pytest.mark.asyncio
async def test_follower_serves_the_block_of_a_receipt(tmp_path):
    async with AsyncExitStack() as stack:
        configs = [replace(one, **TIMES) for one in cluster_folders(tmp_path, 2)]
        nodes = await start_all(stack, configs)
        await nodes[0].read_barrier(timeout_s=60)
        follower, leader = sorted(nodes, key=lambda one: one.status().role == "leader")
        for read, field in ((follower.block, "index"), (follower.find_block, "block_hash")):
            receipt = await leader.record_transaction(**RECORD)
            while follower.applied_index >= receipt.index:
                receipt = await leader.record_transaction(**RECORD)
            assert receipt.block_hash == (await read(getattr(receipt, field))).hash
        with pytest.raises(BlockNotFoundError):
            follower.block(receipt.index + 9).send(None)  # fails before any wait
