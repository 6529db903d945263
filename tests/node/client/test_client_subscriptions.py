"""Python subscribers: failover from a cut-off node, resuming after a restore, and filters."""

import asyncio
from contextlib import AsyncExitStack, aclosing
from uuid import uuid4

import pytest

from bitnexus import AccessError, Ledger, LedgerClient, PositionError, UnavailableError, UsageError
from bitnexus.consensus.block import encode_transaction
from bitnexus.node.client.calls.event_stream import BlockStream
from bitnexus.node.keys.access import access_entry
from bitnexus.node.protocol.rights import Right
from tests.node.access_stage import guarded
from tests.node.api_fixture import client_of, http_apis, twins
from tests.node.event_consumer import seal
from tests.node.real_nodes import cluster_folders, start_all
from tests.support.http_servers import http_api, http_client

pytestmark = pytest.mark.asyncio
MIXED = [("shop-1", "sale"), ("bank", "sale"), ("shop-2", "refund"), ("shop-2", "sale")]


def record(node, *rows, payload=1):
    """Seal one block that has a transaction for each (user, kind)."""
    node.seal(
        [
            encode_transaction(
                transaction_id=uuid4().bytes, user_id=user_id, kind=kind, payload=payload
            )
            for user_id, kind in rows
        ]
    )


async def first_of(events):
    async with aclosing(events):
        return await anext(events)


async def test_subscriber_tries_every_node_even_if_cut_off_nodes_use_up_its_timeout(monkeypatch):
    nodes = twins(3)
    seal(nodes[2])
    for node in nodes[:2]:
        node.leader = None
    read = BlockStream._read

    def read_late(follower, event):
        if event.kind == "problem":
            calls[-1].deadline = 0
        return read(follower, event)

    def connect(follower, call):
        calls.append(call)
        return real_connect(follower, call)

    calls, real_connect = [], BlockStream._connect
    monkeypatch.setattr(BlockStream, "_read", read_late)
    monkeypatch.setattr(BlockStream, "_connect", connect)
    async with http_apis(*nodes) as servers, client_of(servers) as ledger:
        assert 1 == (await first_of(ledger.events(1))).index
        nodes[2].leader = None
        with pytest.raises(UnavailableError, match="may lack committed blocks"):
            await first_of(ledger.events(2))


async def test_subscriber_of_a_real_node_gets_an_error_when_the_majority_is_lost(tmp_path):
    async with AsyncExitStack() as stack:
        first, second = await start_all(stack, cluster_folders(tmp_path, 2))
        receipt = await first.record_transaction(user_id="ada", kind="note", payload=1)
        server = await stack.enter_async_context(http_api(first))
        ledger = await stack.enter_async_context(client_of([server]))
        with pytest.raises(PositionError, match="the chain ends at block"):
            await first_of(ledger.events(receipt.index + 100))
        block = await first_of(ledger.filtered_events(0, user_prefix="ad"))
        assert receipt.block_hash.hex() == block.hash
        await second.stop()
        server.service.api.events.leader_timeout_s = 0.05
        http = await stack.enter_async_context(http_client())
        response = await http.get(f"{server.url}/api/v1/ledger/events?from=0")
        assert f"id: {receipt.index}\ndata" in response.text
        assert 'event: problem\ndata: {"type":"urn:bitnexus:problem:no-leader"' in response.text


@pytest.mark.parametrize("method", ["events", "block_headers", "filtered_events"])
async def test_resuming_after_a_restore_raises(stage, method):
    """The restored chain is shorter at first, and later grows past the subscriber's position."""
    (lost,) = twins(1)
    for node in (lost, stage.node):
        seal(node, count=2)
    record(lost, ("ada", "lost"))
    async with LedgerClient(stage.server.url) as ledger:
        subscribe = getattr(ledger, method)
        with pytest.raises(PositionError, match="after block 3, but the chain ends at block 2"):
            await first_of(subscribe(4))
        seal(stage.node, count=2)
        with pytest.raises(PositionError, match=lost.blocks[3].hash.hex()):
            await first_of(subscribe(4, previous_hash=lost.blocks[3].hash))
        for common in (lost.blocks[2].hash, lost.blocks[2].hash.hex().upper()):
            assert 3 == (await first_of(subscribe(3, previous_hash=common))).index
        for index, bad in ((None, bytes(32)), (0, bytes(32)), (3, "abc")):
            with pytest.raises(UsageError, match="previous_hash"):
                await first_of(subscribe(index, previous_hash=bad))


@pytest.mark.parametrize(
    ("filters", "positions"),
    [
        ({}, [0, 1, 2, 3]),
        ({"user_prefix": "shop-"}, [0, 2, 3]),
        ({"kind": "sale"}, [0, 1, 3]),
        ({"user_prefix": "shop-2", "kind": "sale"}, [3]),
    ],
)
@pytest.mark.parametrize("payload", [1, "é\n" * 9_000], ids=["small", "large"])
async def test_filter_yields_the_matching_transactions(stage, filters, positions, payload):
    record(stage.node, *MIXED, payload=payload)
    async with LedgerClient(stage.server.url) as ledger:
        block = await first_of(ledger.filtered_events(1, **filters))
    assert (1, stage.node.blocks[1].hash.hex()) == (block.index, block.hash)
    assert [(position, *MIXED[position], payload) for position in positions] == [
        (one.position, one.user_id, one.kind, one.payload) for one in block.transactions
    ]


async def test_filtered_subscriber_gets_progress_marks_and_resumes_at_another_node():
    nodes = twins(2)
    for node in nodes:
        seal(node, count=5)
    async with http_apis(*nodes) as servers, client_of(servers) as ledger:
        servers[0].service.api.events.heartbeat_s = 0.003
        async with aclosing(ledger.filtered_events(0, user_prefix="é &=+")) as events:
            while (mark := await anext(events)).index < 5:
                assert [] == mark.transactions
            assert ([], nodes[0].blocks[5].hash.hex()) == (mark.transactions, mark.hash)
            await servers[0].stop()
            record(nodes[1], ("bank", "sale"))
            record(nodes[1], ("é &=+1", "sale"))
            while not (block := await anext(events)).transactions:
                pass
            assert (7, "é &=+1") == (block.index, block.transactions[0].user_id)
    assert 6 == nodes[1].applied_blocks.reads[0]


async def test_scoped_token_receives_only_its_own_users(tmp_path):
    """Neither a filter nor a progress mark widens the scope of a blocking client."""
    async with guarded(tmp_path) as (server, _):
        entry = access_entry("shop", "shop", frozenset({Right.READ}), ("shop-*",))
        (tmp_path / "access.toml").write_text(entry)
        server._renew()
        server.service.api.events.heartbeat_s = 0.003
        record(server._node, *MIXED)

        def users(**filters):
            with Ledger(server.url, token="shop") as ledger:
                block = next(ledger.filtered_events(1, **filters))
                with pytest.raises(AccessError, match="user_prefix"):
                    next(ledger.events(1))
            return [one.user_id for one in block.transactions]

        assert ["shop-1", "shop-2", "shop-2"] == await asyncio.to_thread(users)
        assert ["shop-1", "shop-2"] == await asyncio.to_thread(users, kind="sale")
        assert [] == await asyncio.to_thread(users, user_prefix="bank")
