"""The block stream: ordering, many subscribers, slow subscribers and shutdown."""

import asyncio
import json
import tracemalloc

import pytest
import pytest_asyncio
import uvloop

from bitnexus.node.api.streams.events import Event, EventEncoding, EventFeed
from bitnexus.node.protocol.outcomes import BehindError
from tests.node.api_fixture import api_stage, problem_of
from tests.node.event_consumer import Consumer, seal
from tests.node.http_line import Line, iterate_until

EVENTS = "/api/v1/ledger/events"
MANY = 1_000


@pytest_asyncio.fixture
async def follow():
    """Yield a function that subscribes to a feed. All subscribers leave at the end."""
    consumers = []

    def begin(*arguments, **settings):
        consumers.append(Consumer(*arguments, **settings))
        return consumers[-1]

    yield begin
    for consumer in consumers:
        await consumer.leave()


@pytest.mark.asyncio
async def test_every_block_comes_once_and_in_order(node, follow):
    """The stream has existing and new blocks, in the same form as the block route."""
    seal(node, count=7)
    consumer = follow(EventFeed(node), b"from=0")
    await consumer.until_index(7)
    for index in range(8, 20):
        seal(node)
        await consumer.until_index(index)
    assert list(range(20)) == consumer.indexes
    block = json.loads(consumer.events[-1]["data"])
    assert (19, node.blocks[19].hash.hex()) == (block["index"], block["hash"])
    assert ["alice"] == [one["user_id"] for one in block["transactions"]]


@pytest.mark.asyncio
async def test_a_stream_starts_at_the_next_block_by_default(node, follow):
    """The last block's id is sent immediately, so that a reconnect misses nothing."""
    seal(node, count=3)
    feed = EventFeed(node)
    consumer = follow(feed)
    await consumer.until(lambda: b"id: 3\n\n" in consumer.data)
    assert [] == consumer.indexes
    await consumer.leave()
    seal(node, count=2)
    again = follow(feed, b"", (b"last-event-id", b"3"))
    await again.until_index(5)
    assert [4, 5] == again.indexes


@pytest.mark.asyncio
async def test_the_header_overrides_the_query(node, follow):
    """A reconnecting browser sends its original URL along with Last-Event-ID."""
    seal(node, count=6)
    consumer = follow(EventFeed(node), b"from=1", (b"last-event-id", b"4"))
    await consumer.until_index(6)
    assert [5, 6] == consumer.indexes


@pytest.mark.asyncio
async def test_a_client_that_is_ahead_of_this_node_waits(node, follow):
    """The client has failed over from another node, and must receive no block twice."""

    async def lag(**_):
        seal(node)
        raise BehindError("the node is catching up")

    node.read_barrier = lag
    consumer = follow(EventFeed(node), b"", (b"last-event-id", b"3"))
    await consumer.until(lambda: b"id: 3\n\n" in consumer.data)
    seal(node, count=5 - node.applied_index)
    await consumer.until_index(5)
    assert [4, 5] == consumer.indexes


@pytest.mark.asyncio
async def test_an_idle_stream_sends_keep_alives(node, follow):
    """Keep-alives are comments, not events."""
    consumer = follow(EventFeed(node, heartbeat_s=0.001), b"from=0")
    await consumer.until(lambda: consumer.data.count(b": alive\n\n") >= 3)
    assert [0] == consumer.indexes


@pytest.mark.asyncio
async def test_many_consumers_cost_one_read(node, follow):
    """A thousand concurrent subscribers share the reads of the backlog and of each new block."""
    seal(node, count=8)
    chain = node.applied_blocks
    feed = EventFeed(node)
    consumers = [follow(feed, b"from=0") for _ in range(MANY)]
    for consumer in consumers:
        await consumer.until_index(8)
    assert [0, 3, 6] == chain.reads
    seal(node)
    for consumer in consumers:
        await consumer.until_index(9)
    assert [0, 3, 6, 9] == chain.reads
    assert all(list(range(10)) == consumer.indexes for consumer in consumers)
    assert MANY * 10 == feed.sent
    for consumer in consumers:
        await consumer.leave()
    assert 0 == feed.metrics["event_streams"]


@pytest.mark.asyncio
async def test_cancelled_subscriber_does_not_cancel_a_shared_read(node, follow):
    """Two subscribers wait for one page, and the subscriber that requested it leaves."""
    seal(node, count=2)
    chain = node.applied_blocks
    gate, inner = asyncio.Event(), chain.committed_blocks

    async def slow(first, max_bytes, **_):
        await gate.wait()
        return await inner(first, max_bytes)

    chain.committed_blocks = slow
    feed = EventFeed(node)
    one, other = follow(feed, b"from=0"), follow(feed, b"from=0")
    await one.until(lambda: b"retry" in one.data)
    await other.until(lambda: b"retry" in other.data)
    await one.leave()
    gate.set()
    await other.until_index(2)
    assert [0] == chain.reads


@pytest.mark.asyncio
async def test_a_slow_client_is_sent_no_more_than_it_reads(node, follow):
    """No blocks are read while the client is stalled, and it resumes without a gap."""
    seal(node, count=2)
    feed = EventFeed(node)
    consumer = follow(feed, b"from=0")
    await consumer.until_index(2)
    consumer.reads.clear()
    other = follow(feed, b"from=0&transactions=false")
    seal(node, count=40, size=5_000)
    await other.until_index(42)
    (stream, _) = feed._streams
    # At most one chunk is in flight: three blocks of 5 kB.
    assert stream.next <= 6
    assert [0, 1, 2] == consumer.indexes
    consumer.reads.set()
    await consumer.until_index(42)
    assert list(range(43)) == consumer.indexes


@pytest.mark.asyncio
async def test_memory_held_by_slow_subscribers_is_bounded(node, follow):
    """The longest holders of large events are disconnected, and the others get every block."""
    feed = EventFeed(node, kept_bytes=50_000, held_bytes=150_000)
    slow = []
    fast = follow(feed, b"from=1")
    for index in range(1, 9):
        seal(node, size=40_000)
        await fast.until_index(index)
        consumer = follow(feed, b"from=%d" % index)
        await consumer.until(lambda one=consumer: len(one.data) > 10_000)
        consumer.reads.clear()
        slow.append(consumer)
    assert feed._held_now <= 150_000
    assert feed._cached_bytes <= 50_000
    was_cut = [consumer.was_cut for consumer in slow]
    assert sorted(was_cut, reverse=True) == was_cut, "those that held for longest"
    assert (True, False) == (was_cut[0], was_cut[-1])
    assert was_cut.count(True) == feed.metrics["event_streams_cut_total"]
    assert list(range(1, 9)) == fast.indexes
    for consumer in (*slow, fast):
        await consumer.leave()
    assert (0, {}) == (feed._held_now, feed._held)


def test_small_events_count_with_all_they_take(node):
    """Python's objects take more than the data of a block without transactions."""
    feed = EventFeed(node, kept_bytes=2_000_000)
    tracemalloc.start()
    for index in range(20_000):
        feed._put((index, EventEncoding.HEADER), Event(b"%0200d" % index))
    taken_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 1_500_000 < taken_bytes < 2_500_000


@pytest.mark.asyncio
async def test_a_damaged_block_ends_the_stream_with_its_problem(node, follow):
    """Earlier blocks are sent, later blocks are not, and the client resumes after the repair."""
    seal(node, count=8)
    node.damaged = {4}
    feed = EventFeed(node)
    consumer = follow(feed, b"from=0")
    await consumer.task
    assert consumer.is_over
    assert [0, 1, 2, 3] == consumer.indexes
    last = consumer.events[-1]
    problem = json.loads(last["data"])
    assert ("problem", "urn:bitnexus:problem:unavailable", 503) == (
        last["event"],
        problem["type"],
        problem["status"],
    )
    assert "block 4" in problem["detail"]
    node.damaged = set()
    again = follow(feed, b"from=0", (b"last-event-id", b"3"))
    await again.until_index(8)
    assert [4, 5, 6, 7, 8] == again.indexes


@pytest.mark.asyncio
async def test_subscribers_are_notified_of_a_shutdown(node, follow):
    """Open streams get a final event and a complete response, and new streams are refused."""
    feed = EventFeed(node)
    consumer = follow(feed, b"from=0")
    await consumer.until_index(0)
    feed.stop()
    await consumer.task
    assert consumer.is_over
    assert "end" == consumer.events[-1]["event"]
    late = follow(feed)
    await late.task
    assert [503] == [reply.status for reply in late.replies]


@pytest.mark.asyncio
async def test_shutdown_does_not_wait_for_a_stalled_subscriber(node, follow, monkeypatch):
    monkeypatch.setattr("bitnexus.node.api.streams.events.STOP_GRACE_S", 0.001)
    feed = EventFeed(node)
    consumer = follow(feed, b"from=0")
    await consumer.until_index(0)
    consumer.reads.clear()
    seal(node)
    # Once another subscriber has the block, this one is blocked in writing it.
    other = follow(feed, b"from=0")
    await other.until_index(1)
    feed.stop()
    await asyncio.wait_for(consumer.task, 10)
    assert (True, False) == (consumer.was_cut, other.was_cut)
    await other.task


@pytest.mark.asyncio
async def test_the_number_of_streams_is_limited(node, follow):
    """An extra subscriber is refused until another subscriber leaves."""
    feed = EventFeed(node, max_streams=1)
    first = follow(feed, b"from=0")
    await first.until_index(0)
    second = follow(feed)
    await second.task
    (reply,) = second.replies
    assert 503 == reply.status
    assert b"retry-after" in dict(reply.headers)
    assert 1 == feed.metrics["event_streams_refused_total"]
    await first.leave()
    third = follow(feed, b"from=0")
    await third.until_index(0)
    await third.leave()
    assert not feed._watchers


@pytest.mark.asyncio
async def test_evicted_subscriber_resumes_once_a_stream_is_free(node, follow):
    """Until then its source has used its share, and the other source is unaffected."""
    feed = EventFeed(node, max_streams=2)
    first, second = [follow(feed, b"from=0", source="many") for _ in range(2)]
    for consumer in (first, second):
        await consumer.until_index(0)
    other = follow(feed, b"from=0", source="other")
    ends = {first.task, other.task}
    await asyncio.wait(ends, timeout=10, return_when=asyncio.FIRST_COMPLETED)
    assert [True, False, False] == [one.was_cut for one in (first, second, other)]
    seal(node)
    await other.until_index(1)
    early = follow(feed, b"", (b"last-event-id", b"0"), source="many")
    await early.task
    assert [503] == [reply.status for reply in early.replies]
    await second.leave()
    again = follow(feed, b"", (b"last-event-id", b"0"), source="many")
    await again.until_index(1)
    assert ([0], [1]) == (first.indexes, again.indexes)


BAD = [
    (b"from=-1", [], "query.from"),
    (b"from=x", [], "query.from"),
    (b"from=1&from=2", [], "query.from"),
    (b"since=1", [], "query.since"),
    (b"transactions=no", [], "query.transactions"),
    (b"previous_hash=" + b"a" * 64, [], "query.previous_hash"),
    (b"from=0&previous_hash=" + b"a" * 64, [], "query.previous_hash"),
    (b"from=1&previous_hash=abc", [], "query.previous_hash"),
    (b"kind=", [], "query.kind"),
    (b"user_prefix=%00", [], "query.user_prefix"),
    (b"user_prefix=" + b"a" * 2000, [], "query.user_prefix"),
    (b"kind=a&transactions=false", [], "query.transactions"),
    (b"", [b"-1"], "header.Last-Event-ID"),
    (b"", [b""], "header.Last-Event-ID"),
    (b"", [b"1", b"1"], "header.Last-Event-ID"),
    (b"", [b"\xd9\xa1"], "header.Last-Event-ID"),
    (b"", [b"9" * 20], "header.Last-Event-ID"),
    (b"", [b"9223372036854775807"], "header.Last-Event-ID"),
    (b"", [b"1 "], "header.Last-Event-ID"),
]


@pytest.mark.parametrize(("query", "ids", "place"), BAD)
@pytest.mark.asyncio
async def test_invalid_start_position_is_refused(node, follow, query, ids, place):
    feed = EventFeed(node)
    consumer = follow(feed, query, *((b"last-event-id", one) for one in ids))
    await consumer.task
    (reply,) = consumer.replies
    problem = json.loads(reply.body)
    assert (400, place) == (reply.status, problem["errors"][0]["path"])
    assert not feed._watchers


@pytest.mark.asyncio
async def test_the_stream_over_http(stage):
    """The response suits a browser's EventSource, and ends cleanly when the server stops."""
    seal(stage.node, count=3)
    async with stage.http.stream("GET", f"{EVENTS}?from=0") as response:
        assert 200 == response.status_code
        assert "text/event-stream" == response.headers["content-type"]
        assert "no-store" == response.headers["cache-control"]
        assert "nosniff" == response.headers["x-content-type-options"]
        assert "access-control-allow-origin" not in response.headers
        text = ""
        async for part in response.aiter_text():
            text += part
            if "id: 3\ndata" in text and "event: end" not in text and "asked" not in text:
                text += "asked"
                await stage.server.stop()
        assert text.endswith('event: end\ndata: {"detail":"this node is stopping"}\n\n')
        assert ["0", "1", "2", "3"] == [
            part.split("\n")[0] for part in text.split("id: ")[1:] if "\ndata" in part
        ]


@pytest.mark.asyncio
async def test_a_client_that_leaves_is_noticed(stage):
    """The disconnect is detected immediately, although nothing is being sent."""
    feed = stage_feed(stage)
    async with stage.http.stream("GET", f"{EVENTS}?from=0") as response:
        async for part in response.aiter_text():
            if "data" in part:
                break
        assert 1 == feed.metrics["event_streams"]
        watchers = list(feed._watchers)
    async with asyncio.timeout(10):
        await asyncio.wait(watchers)
    assert 0 == feed.metrics["event_streams"]


@pytest.mark.parametrize("turns", range(4))
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_client_that_disconnects_at_once_releases_its_slot(run, turns):
    """The disconnect arrives before, while or after the handler opens the stream."""

    async def disconnect():
        async with api_stage() as stage:
            line = await Line(stage).open()
            request = f"GET {EVENTS} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
            fair = stage.server.service.api.fair
            fair._turn_s = fair._left_s = 1e-9  # under load, cancelling a task waits for its turn
            if not turns:
                line.end.transport.abort()
            line.end.data_received(request)
            for _ in range(turns - 1):
                await asyncio.sleep(0)
            line.end.transport.abort()
            await line.end.gone
            line.writer.transport.abort()
            await iterate_until(lambda: not stage.server.service._tasks)
            assert 0 == stage_feed(stage).metrics["event_streams"]

    run(disconnect())


@pytest.mark.asyncio
async def test_one_address_cannot_block_other_subscribers(stage):
    """One address may use all streams until another address connects."""
    stage_feed(stage)._admitted.limit = 2
    request = f"GET {EVENTS}?from=0 HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
    lines = []
    for source in ("127.0.0.1", "127.0.0.1", "127.0.0.2"):
        line = await Line(stage).open(source=source)
        line.writer.write(request)
        assert (await line.reader.readline()).startswith(b"HTTP/1.1 200 ")
        lines.append(line)
    await asyncio.wait_for(lines[0].end.gone, 5)
    assert [True, False, False] == [line.end.gone.done() for line in lines]
    for line in lines:
        await line.close()


def stage_feed(stage):
    return stage.server.service.api.events


@pytest.mark.asyncio
async def test_other_requests_for_the_stream(stage):
    """HEAD uses no slot. A foreign origin and a foreign host name are refused."""
    stage_feed(stage)._admitted.limit = 0
    head = await stage.http.head(EVENTS)
    assert (200, "text/event-stream", b"") == (
        head.status_code,
        head.headers["content-type"],
        head.content,
    )
    elsewhere = await stage.http.get(EVENTS, headers={"host": "evil.example"})
    problem_of(elsewhere, 421, "misdirected")
    refused = await stage.http.get(f"{EVENTS}?from=x")
    problem_of(refused, 400, "invalid-request")
    assert 0 == stage_feed(stage).metrics["event_streams"]


@pytest.mark.asyncio
async def test_an_http_1_0_stream_ends_by_closing(stage):
    """HTTP/1.0 has no chunked encoding, and nginx uses it for upstreams by default."""
    reader, writer = await asyncio.open_connection("127.0.0.1", stage.server.port)
    writer.write(f"GET {EVENTS}?from=0 HTTP/1.0\r\n\r\n".encode())
    await reader.readuntil(b"id: 0\ndata: ")
    await stage.server.stop()
    assert b"event: end\n" in await reader.read()
    writer.close()
    await writer.wait_closed()


@pytest.mark.asyncio
async def test_a_slow_client_over_http_holds_one_chunk(follow, stage):
    """Once the kernel and transport buffers are full, no more events are built for the client."""
    seal(stage.node, count=400, size=60_000)
    reader, writer = await asyncio.open_connection("127.0.0.1", stage.server.port, limit=1 << 14)
    writer.write(f"GET {EVENTS}?from=0 HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    await reader.readuntil(b"id: 0\ndata")
    feed = stage_feed(stage)
    (stream,) = feed._streams
    other = follow(feed, b"from=0&transactions=false")
    await other.until_index(400)
    assert stream.next < 400, "24 MB do not fit into any buffer"
    await other.leave()
    writer.close()
    await writer.wait_closed()
