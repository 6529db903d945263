"""Followers reject a block that repeats an id, and the cluster continues with another leader."""

import uuid
from contextlib import suppress
from pathlib import Path

import pytest

from bitnexus.cluster.local.supervisor import LOG_FILE
from bitnexus.node.client.errors import LedgerClientError
from bitnexus.node.client.ledger import LedgerClient
from tests.cluster.mixed_releases import NEW, verify
from tests.support.local_cluster import alarms, local_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


async def test_a_leader_that_seals_an_id_twice_is_replaced(tmp_path):
    payment = {"user_id": "ada", "kind": "pay", "payload": 1, "transaction_id": uuid.uuid4()}
    async with (
        local_cluster(tmp_path, node1=Path(__file__).with_name("run_blind_leader.py")) as cluster,
        LedgerClient(cluster.urls[0]) as faulty,
        LedgerClient(cluster.urls[1:]) as honest,
    ):
        first = await faulty.record_transaction(**payment)
        if await cluster.leader() != "node1":
            await honest.transfer_leadership("node1")
        with suppress(LedgerClientError):  # it may return no receipt, but never another receipt
            assert first == await faulty.record_transaction(**payment, timeout_s=3)

        assert "of this node" in (await until(lambda: alarms(cluster.urls[0], "REJECTED")))[0]
        later = await honest.record_transaction(user_id="bob", kind="pay", payload=2)
        assert await cluster.leader() != "node1"
        assert first == await honest.record_transaction(**payment)
        assert [first.id] == [row.id async for row in honest.transactions("ada")]
        assert later.id in [row.id async for row in faulty.transactions("bob")]
        assert await alarms(cluster.urls[0], "REJECTED")
        directories = cluster.data_dirs
    assert "block_rejected_by_member" in (directories["node1"] / LOG_FILE).read_text()
    assert "block_rejected" in (directories["node2"] / LOG_FILE).read_text()
    for directory in directories.values():
        await verify(NEW, directory)
