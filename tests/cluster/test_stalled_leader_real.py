"""A leader whose event loop is busy keeps its office for 3 s, but not forever."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from bitnexus.node.client.ledger import LedgerClient
from tests.cluster.mixed_releases import DEADLINE_S
from tests.support.local_cluster import local_cluster, metric
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


@asynccontextmanager
async def led_by_node1(directory, script="run_stalling_node.py"):
    script = Path(__file__).with_name(script)
    async with local_cluster(directory, node1=script, restart=False, new_chain_format=3) as cluster:
        for url in cluster.urls:  # the cluster has started as soon as a majority runs
            async with LedgerClient(url, timeout_s=DEADLINE_S) as ledger:
                await ledger.record_transaction(user_id="ada", kind="pay", payload=0)
        async with LedgerClient(cluster.urls[0], timeout_s=DEADLINE_S) as ledger:
            if await cluster.leader() != "node1":
                await ledger.transfer_leadership("node1")
            await ledger.record_transaction(user_id="ada", kind="pay", payload=0)
        yield cluster


async def stall(url, seconds):
    async with LedgerClient(url, timeout_s=DEADLINE_S) as ledger:
        await ledger.record_transaction(user_id="ada", kind=f"stall-{seconds}s", payload=0)


async def write_and_read(url, user, stalled):
    """Keep a follower forwarding writes and reads, which queue up at the stalled leader."""
    async with LedgerClient(url, timeout_s=DEADLINE_S) as ledger:
        while not stalled.done():
            receipt = await ledger.record_transaction(user_id=user, kind="pay", payload=0)
            assert receipt.id in [row.id async for row in ledger.transactions(user)]


async def test_leader_keeps_its_office_through_a_stall_of_3_s(tmp_path):
    async with led_by_node1(tmp_path / "data") as cluster:
        leader, *others = cluster.urls
        term = await metric(leader, "term")
        async with asyncio.TaskGroup() as group:
            stalled = group.create_task(stall(leader, 3))
            for number, url in enumerate(others * 4):
                group.create_task(write_and_read(url, f"user{number}", stalled))
        assert await metric(leader, "loop_stall_worst_us") >= 3_000_000
        assert [term] * 3 == [await metric(url, "term") for url in cluster.urls]
        assert "node1" == await cluster.leader()


async def test_leader_that_stays_stalled_is_replaced(tmp_path):
    async with led_by_node1(tmp_path / "data") as cluster:
        leader, follower, _ = cluster.urls
        term = await metric(follower, "term")
        stalled = asyncio.create_task(stall(leader, 600))
        try:
            async with LedgerClient(follower, timeout_s=DEADLINE_S) as ledger:
                while await metric(follower, "term") == term:
                    await ledger.record_transaction(user_id="bob", kind="pay", payload=0)
                await ledger.record_transaction(user_id="bob", kind="pay", payload=0)
            assert not stalled.done()
        finally:
            stalled.cancel()
            await asyncio.gather(stalled, return_exceptions=True)
            await cluster.kill("node1")


async def test_leader_that_keeps_stalling_is_replaced(tmp_path):
    async with led_by_node1(tmp_path / "data") as cluster, asyncio.timeout(DEADLINE_S):
        leader, follower, _ = cluster.urls
        term = await metric(follower, "term")
        while await metric(follower, "term") == term:
            await stall(leader, 2)


async def test_clients_keep_paying_while_a_cold_row_stops_the_leader(tmp_path):
    data = tmp_path / "data"
    async with (
        led_by_node1(data, script="run_slow_disk_node.py") as cluster,
        LedgerClient(cluster.urls, timeout_s=DEADLINE_S) as payer,
        LedgerClient(cluster.urls[0], timeout_s=DEADLINE_S) as reader,
    ):
        await payer.open_account("ada", currency="EUR", floor=None)
        await payer.open_account("shop", currency="EUR")
        await payer.transfer("ada", "shop", 1, "EUR")
        assert "node1" == await cluster.leader()
        (data / "hang").touch()
        try:
            page = asyncio.create_task(reader.entries_page("shop", newest_first=False, limit=2))
            await until((data / "hanging").exists)
            for _ in range(20):
                await payer.transfer("ada", "shop", 1, "EUR")
            assert not page.done()
        finally:
            (data / "hang").unlink()
        assert ["open", "transfer"] == [entry.kind for entry in (await page).entries]
        assert 21 == (await reader.account("shop")).balance
