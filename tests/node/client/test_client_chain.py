"""The client follows and verifies the chain across nodes that stop, lie or lack blocks."""

import asyncio
import json
from contextlib import AsyncExitStack, aclosing
from uuid import UUID

import pytest
from nacl.signing import SigningKey

from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.membership.members import Member
from bitnexus.node.client.calls.event_stream import EventReader, StreamError
from bitnexus.node.client.errors import (
    NotFoundError,
    ProtocolError,
    RejectedError,
    UnavailableError,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.proofs.signed_head import origin_of, parse_head
from bitnexus.node.runtime.node import Node
from tests.node.api_fixture import client_of, http_apis, twins
from tests.node.event_consumer import seal
from tests.node.fake_ledger import FakeNode
from tests.node.real_nodes import cluster_folders
from tests.stream_server import stream_server
from tests.support.http_servers import http_api
from tests.support.own_cluster import verify_proof

ID = UUID("0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162")


# The stream


@pytest.mark.asyncio
async def test_a_consumer_fails_over_to_another_node():
    """Across failovers, each block arrives exactly once and is linked to the previous block."""
    nodes = twins(3)
    for node in nodes:
        seal(node, count=4)
    seen = []
    async with http_apis(*nodes) as servers, client_of(servers) as ledger:
        stopped = 0
        async with aclosing(ledger.events(0)) as events:
            async for block in events:
                seen.append((block.index, block.hash))
                if block.index == nodes[0].applied_index:
                    if stopped == 2:
                        break
                    await servers[stopped].stop()
                    stopped += 1
                    for node in nodes:
                        seal(node, count=3)
    assert [(one.index, one.hash.hex()) for one in nodes[2].blocks] == seen


@pytest.mark.asyncio
async def test_a_stream_starts_at_the_next_block_by_default(stage, monkeypatch):
    """A block that is applied just after the stream opens is delivered immediately."""
    seal(stage.node, count=3)
    feed = stage.server.service.api.events
    opened, inner = asyncio.Event(), feed.open

    def noted(first, **how):
        opened.set()
        return inner(first, **how)

    monkeypatch.setattr(feed, "open", noted)
    monkeypatch.setattr(feed, "heartbeat_s", 60)
    async with LedgerClient([stage.server.url]) as ledger:
        async with aclosing(ledger.events()) as events:
            waiting = asyncio.ensure_future(anext(events))
            await opened.wait()
            seal(stage.node)
            assert 4 == (await asyncio.wait_for(waiting, 10)).index
        async with aclosing(ledger.block_headers(2)) as headers:
            assert [2, 3, 4] == [(await anext(headers)).index for _ in range(3)]


@pytest.mark.asyncio
async def test_a_damaged_block_is_read_elsewhere():
    """The first node ends its stream at the damaged block, and the second node serves it."""
    nodes = twins(2)
    for node in nodes:
        seal(node, count=6)
    nodes[0].damaged = {3}
    async with (
        http_apis(*nodes) as servers,
        client_of(servers) as ledger,
        aclosing(ledger.events(0)) as events,
    ):
        assert list(range(7)) == [(await anext(events)).index for _ in range(7)]


@pytest.mark.asyncio
async def test_two_chains_are_told_apart():
    """A node with a different chain cannot resume the stream."""
    nodes = [FakeNode(), FakeNode("another")]
    for node in nodes:
        seal(node, count=3)
    nodes[0].damaged = {2}
    nodes[1].cluster_id = nodes[0].cluster_id  # as after a recovery, which keeps the id
    async with http_apis(*nodes) as servers, client_of(servers) as ledger:
        with pytest.raises(ProtocolError, match="block 2 does not continue"):
            async for _ in ledger.events(0):
                pass


@pytest.mark.asyncio
async def test_a_block_that_no_node_has_ends_in_time():
    """The retries are spaced out and bounded."""
    (node,) = twins(1)
    seal(node, count=3)
    node.damaged = {2}
    async with http_apis(node) as servers, client_of(servers, timeout_s=0.2) as ledger:
        with pytest.raises(UnavailableError):
            async for _ in ledger.events(2):
                pass
        assert len(node.applied_blocks.reads) < 20


@pytest.mark.asyncio
async def test_no_node_at_all_ends_in_time(stage):
    """A permanent refusal is raised immediately."""
    url = stage.server.url
    await stage.server.stop()
    async with LedgerClient([url], timeout_s=0.05) as ledger:
        with pytest.raises(UnavailableError):
            await anext(ledger.events(0))


@pytest.mark.asyncio
async def test_an_invalid_position_is_refused(stage):
    async with LedgerClient([stage.server.url]) as ledger:
        with pytest.raises(RejectedError, match="Last-Event-ID"):
            await anext(ledger.events(1 << 64))


SKIPS = [
    "id: 2\ndata: {second}\n\n",
    "id: 0\ndata: {first}\n\n",
    "id: 7\ndata: {first}\n\n",
    "id: 1\ndata: {second}\n\n",
    "id: 1\ndata: nonsense\n\n",
    "event: problem\ndata: {{}}\n\n",
    "data: {first}\n\n",
]


@pytest.mark.parametrize("text", SKIPS)
@pytest.mark.asyncio
async def test_a_server_that_skips_or_repeats_is_left(stage, text):
    """The invalid events are discarded, and the stream resumes at the next node."""
    seal(stage.node, count=3)
    async with LedgerClient([stage.server.url]) as ledger:
        first, second = [
            json.dumps((await stage.get(f"/api/v1/ledger/blocks/{index}")).json())
            for index in (1, 2)
        ]
        body = text.format(first=first, second=second).encode()
        asked = []

        async def lie(reader, writer):
            asked.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n" + body)
            await writer.drain()
            writer.close()

        async with stream_server(lie) as liar:
            port = liar.sockets[0].getsockname()[1]
            urls = [f"http://127.0.0.1:{port}", stage.server.url]
            async with LedgerClient(urls) as other, aclosing(other.events(1)) as events:
                assert [1, 2, 3] == [(await anext(events)).index for _ in range(3)]
        assert b"last-event-id: 0\r\n" in asked[-1].lower()
        assert 3 == (await ledger.block("latest")).index


@pytest.mark.asyncio
async def test_a_real_node_streams_its_chain(tmp_path):
    """The stream has the stored blocks from genesis, and then new blocks as they are applied."""
    async with Node(cluster_folders(tmp_path, 1)[0]) as node, AsyncExitStack() as stack:
        for number in range(20):
            await node.record_transaction(user_id="ada", kind="note", payload=number)
        server = await stack.enter_async_context(http_api(node))
        ledger = await stack.enter_async_context(client_of([server]))
        events = await stack.enter_async_context(aclosing(ledger.events(0)))
        told = [await anext(events) for _ in range(node.applied_index + 1)]
        for number in range(20, 40):
            receipt = await node.record_transaction(user_id="ada", kind="note", payload=number)
            told += [await anext(events) for _ in range(receipt.index - told[-1].index)]
        hashes = [(await node.block(index)).hash.hex() for index in range(len(told))]
        assert hashes == [one.hash for one in told]
        payloads = [one.payload for block in told[1:] for one in block.transactions]
        assert list(range(40)) == payloads


# The bytes of a stream


def read(text, *, step):
    """Parse the events of a text that arrives in pieces of `step` bytes."""
    reader = EventReader()
    found = []
    for start in range(0, len(text), step):
        found += reader.feed(text[start : start + step])
    return [tuple(event) for event in found]


@pytest.mark.parametrize("step", [1, 2, 3, 7, 1000])
def test_events_are_read_in_any_pieces(step):
    """The text has comments, ids without data, multi-line data, and both line endings."""
    text = (
        b"retry: 5\n\nid: 3\n\n: alive\n\nid: 4\ndata: a\n\nevent: end\ndata:b\ndata: c\n\n"
        b"id: 5\r\ndata: d\r\n\r\nnonsense\nid\n\nid: 6\nda"
    )
    assert [
        ("3", "message", None),
        ("4", "message", b"a"),
        ("4", "end", b"b\nc"),
        ("5", "message", b"d"),
        ("", "message", None),
    ] == read(text, step=step)


@pytest.mark.parametrize(
    "text", [b"x" * 101, b"data: " + b"x" * 101, b"data: xxxxx\n" * 21, b"id: \xff\n\n"]
)
def test_an_oversized_or_malformed_event_is_refused(text):
    """Memory use stays bounded if an event exceeds the size limit."""
    with pytest.raises(StreamError):
        EventReader(max_bytes=100).feed(text)


# Heads and proofs


@pytest.mark.asyncio
async def test_a_head_is_verified_by_the_members(stage):
    """The caller can also supply the trusted keys."""
    seal(stage.node, count=3)
    async with LedgerClient([stage.server.url]) as ledger:
        signed = await ledger.head()
        assert (4, origin_of(stage.node.cluster_id)) == (signed.head.size, signed.head.origin)
        assert 2 == (await ledger.head(2, keys=[stage.node.member.public_key])).head.size
        with pytest.raises(ProtocolError, match="not signed by any known key"):
            await ledger.head(keys=[bytes(32)])


@pytest.mark.asyncio
async def test_a_proof_is_verified_before_it_is_given(stage):
    """The proof is checked against the given cluster id, and can be saved."""
    await stage.record(id=str(ID))
    async with LedgerClient([stage.server.url]) as ledger:
        proved = await ledger.proof(ID, cluster_id=stage.node.cluster_id)
        assert (1, 2) == (proved.index, proved.head.size)
        assert proved == verify_proof(proved.document)
        assert proved == await ledger.proof(str(ID))
        with pytest.raises(ProtocolError, match="belongs to another cluster"):
            await ledger.proof(ID, cluster_id=bytes(32))
        with pytest.raises(NotFoundError):
            await ledger.proof(UUID(int=7))


@pytest.mark.asyncio
async def test_client_asks_another_node_if_the_signer_joined_later():
    """The signer's key is unknown at that tree size, so the client fails over automatically."""
    key = SigningKey(b"4" * 32)
    late = Member("node4", bytes(key.verify_key), "h:7004", "h:8004")
    nodes = twins(2)
    for node in nodes:
        seal(node, count=2)
        await node.administration.add(late, timeout_s=1)
    nodes[0].proving._signing_key = key
    wanted = UUID(bytes=transaction_id(nodes[0].blocks[1].transactions[0]))
    async with http_apis(*nodes) as servers, client_of(servers) as ledger:
        assert "node4" == (await ledger.proof(wanted)).signer.name
        assert "node1" == (await ledger.proof(wanted, size=3)).signer.name
    async with http_apis(nodes[0]) as servers, client_of(servers, timeout_s=0.2) as ledger:
        with pytest.raises(UnavailableError, match="not yet a member when the chain had 3 blocks"):
            await ledger.proof(wanted, size=3)


@pytest.mark.asyncio
async def test_another_size_than_was_asked_for_is_refused(stage, monkeypatch):
    """The response is refused even if its proof is valid."""
    await stage.record(id=str(ID))
    seal(stage.node, count=3)
    proving = stage.node.proving
    prove, compare = proving.transaction, proving.consistency
    monkeypatch.setattr(proving, "transaction", lambda receipt, _size: prove(receipt, 2))
    monkeypatch.setattr(proving, "consistency", lambda old_size, _size: compare(old_size, 2))
    async with LedgerClient([stage.server.url]) as ledger:
        old = (await ledger.head(2)).head
        with pytest.raises(ProtocolError, match="returned a head for 2 blocks"):
            await ledger.proof(ID, size=4)
        with pytest.raises(ProtocolError, match="returned a head for 2 blocks"):
            await ledger.consistency(old, 4)


@pytest.mark.asyncio
async def test_a_proof_of_another_transaction_is_refused(stage, monkeypatch):
    await stage.record(id=str(ID))
    await stage.record(id=str(UUID(int=5)))
    status = await stage.node.receipt_status(UUID(int=5).bytes)

    async def another(_identifier):
        return status

    monkeypatch.setattr(stage.node, "receipt_status", another)
    async with LedgerClient([stage.server.url]) as ledger:
        with pytest.raises(ProtocolError, match="a different transaction"):
            await ledger.proof(ID)


@pytest.mark.asyncio
async def test_a_later_head_continues_the_one_that_is_known():
    """Two inconsistent heads prove that a node has a different chain."""
    one, other = twins(2)
    seal(one, count=3)
    seal(other, count=3, size=11)
    seal(one, count=2)
    seal(other, count=2)
    async with http_apis(one) as servers, client_of(servers) as ledger:
        signed = await ledger.head(3)
        assert 6 == (await ledger.consistency(signed)).head.size
        old = signed.head
        assert 6 == (await ledger.consistency(old)).head.size
        assert 4 == (await ledger.consistency(old, 4)).head.size
    async with http_apis(other) as servers, client_of(servers) as ledger:
        with pytest.raises(ProtocolError, match="does not match the given old head"):
            await ledger.consistency(old)
        assert 3 == parse_head((await ledger.head(3)).note).head.size
