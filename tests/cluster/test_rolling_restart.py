"""A rolling restart under load fails no request, and loses or duplicates no transaction."""

import asyncio
import sys

import pytest

from bitnexus.cluster.local.directory import Shape
from bitnexus.cluster.local.supervisor import ClusterOptions, LocalCluster
from bitnexus.cluster.new.node import cluster_id, introduce
from bitnexus.node.client.ledger import LedgerClient
from tests.cluster.callers import Callers, call

pytestmark = pytest.mark.asyncio

CLIENTS = 4
DEADLINE_S = 30.0
LONGEST_GAP_S = 5.0
"""A loose bound, so that a busy machine passes. The measured gap is printed."""


async def caught_up(cluster, name):
    """Wait until a restarted node has a leader and has applied all committed blocks."""
    url = cluster.urls[cluster.names.index(name)]
    view = await cluster.wait_for_leader(timeout_s=DEADLINE_S)
    async with asyncio.timeout(DEADLINE_S), LedgerClient([url]) as ledger:
        while True:
            own = await ledger.cluster()
            if own.leader is not None and own.term >= view.term:
                # A linearizable read waits until the node has applied all committed blocks.
                await ledger.history_page("nobody", limit=1)
                return
            await asyncio.sleep(0.01)  # another process: there is no event to wait for


async def test_a_rolling_restart_is_not_noticed(tmp_path):
    reports = []
    options = ClusterOptions(data_dir=tmp_path / "data", shape=Shape(nodes=3, http_port=0))
    cluster = LocalCluster(options, report=reports.append)
    async with cluster:
        callers = Callers()
        async with asyncio.TaskGroup() as group:
            for number in range(CLIENTS):
                group.create_task(call(callers, cluster.urls, number))
            # The leader first, so that the leadership moves at least once.
            leader = await cluster.leader()
            for name in sorted(cluster.names, key=lambda name: name != leader):
                await cluster.stop_node(name)
                await cluster.start_node(name)
                await caught_up(cluster, name)
            callers.is_over = True
        gap_ms = callers.longest_gap_s * 1_000
        sys.stdout.write(f"{len(callers.receipts)} recorded, longest gap {gap_ms:.0f} ms\n")
        assert callers.sent == callers.receipts.keys()
        assert [] == reports
        assert callers.longest_gap_s < LONGEST_GAP_S
        assert await recorded(cluster.urls[0]) == {
            one.id: (one.index, one.position) for one in callers.receipts.values()
        }
        introduction = await asyncio.to_thread(
            introduce,
            cluster.urls[1],
            cluster_id=cluster_id(cluster.directory.genesis),
            timeout_s=5,
        )
        assert cluster.directory.genesis == introduction.genesis
        assert cluster.directory.genesis.members == introduction.invitation.members


async def recorded(url):
    """Return every transaction of the chain by id, asserting that ids are unique."""
    found = {}
    async with LedgerClient([url]) as ledger:
        await ledger.history_page("nobody", limit=1)
        for index in range(1, (await ledger.cluster()).applied_index + 1):
            for position, one in enumerate((await ledger.block(index)).transactions):
                assert one.id not in found
                found[one.id] = (index, position)
    return found
