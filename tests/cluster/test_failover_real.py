"""Three real nodes pay each order once, although their leader is killed."""

import pytest

from bitnexus import LedgerClient
from tests.support.local_cluster import local_cluster

pytestmark = pytest.mark.asyncio


async def test_payments_survive_the_death_of_the_leader(tmp_path):
    cluster = local_cluster(tmp_path, restart=False, new_chain_format=3)
    async with cluster, LedgerClient(cluster.urls, timeout_s=60) as ledger:
        await ledger.open_account("ada", currency="EUR", floor=None)
        await ledger.open_account("shop", currency="EUR")
        first = await ledger.transfer("ada", "shop", "19.99", "EUR", id="order-1")

        leader = await cluster.leader()
        await cluster.kill(leader)
        repeated = await ledger.transfer("ada", "shop", "19.99", "EUR", id="order-1")
        await ledger.transfer("ada", "shop", "5.00", "EUR", id="order-2")
        assert first.index == repeated.index
        assert await cluster.leader() not in {leader, None}

        await cluster.start_node(leader)
        for url in cluster.urls:
            async with LedgerClient(url, timeout_s=60) as reader:
                assert "24.99" == str((await reader.account("shop")).balance)
