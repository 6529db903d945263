"""A client that writes moves to the leader if the leader is among its URLs."""

from contextlib import AsyncExitStack

import msgspec
import pytest

from bitnexus import LedgerClient
from bitnexus.node.client import leader
from bitnexus.node.client.http import ConnectError, Response
from bitnexus.node.client.leader import LeaderFinder
from bitnexus.node.client.retrying import NodePicker
from tests.support.in_process_cluster import running_cluster

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize(
    ("statuses", "chosen", "asked"),
    [
        ([("a", "a"), ("b", "a")], 0, [0]),
        ([("a", None), ("b", "b")], 0, [0]),
        ([("a", "c"), None, ("c", "c")], 2, [0, 1, 2]),
        ([("a", "c"), ("b", "b"), ("c", "c")], 2, [0, 1, 2]),
        ([("a", "c"), ("b", "c")], 0, [0, 1]),
        ([("a", "b"), ("b", None)], 0, [0, 1]),
        ([("a", "a")], 0, []),
    ],
    ids=["leader", "election", "one-down", "deposed", "not-listed", "resigned", "one-url"],
)
async def test_one_search_chooses_a_leader_that_two_nodes_report(statuses, chosen, asked):
    nodes, seen = NodePicker(len(statuses), attempt_timeout_s=1), []

    async def read_status(node):
        seen.append(node)
        if statuses[node] is None:
            raise ConnectError("http://node", "refused")
        status = dict(zip(("node", "leader"), statuses[node], strict=True))
        return Response("http://node", 200, {}, msgspec.json.encode(status))

    finder = LeaderFinder(nodes, read_status)
    for _ in range(2):  # the second search is not due yet
        finder.note_write()
        if finder._search is not None:
            await finder._search
    assert (chosen, asked) == (nodes.current, seen)


async def test_writes_follow_a_change_of_leader_and_its_list_of_nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(leader, "CHECK_INTERVAL_S", 0)
    async with running_cluster(tmp_path, http=True) as cluster, AsyncExitStack() as stack:
        servers = [cluster.servers[name] for name in reversed(await cluster.leader_first())]
        ledger = await stack.enter_async_context(LedgerClient([one.url for one in servers]))

        async def status_after_a_write():
            for server in servers:
                server.check_timeouts(0)  # updates the leader header
            await ledger.record_transaction(user_id="ada", kind="note", payload=1)
            await ledger._nodes._leader._search
            return await ledger.cluster()

        assert "follower" == (await ledger.cluster()).role
        before = await status_after_a_write()
        assert "leader" == before.role
        search = ledger._nodes._leader._search
        await status_after_a_write()
        assert search is ledger._nodes._leader._search
        await ledger.transfer_leadership()
        after = await status_after_a_write()
        assert "leader" == after.role
        assert before.node != after.node
