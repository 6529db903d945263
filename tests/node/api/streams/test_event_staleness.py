"""Event streams in virtual time: keep-alives, lost leaders, and positions after a restore."""

import asyncio
import json
from itertools import pairwise

import pytest

from bitnexus.node.api.streams.events import HEARTBEAT_S, LEADER_TIMEOUT_S, EventFeed
from bitnexus.node.protocol.outcomes import BehindError, NoLeaderError
from tests.node.event_consumer import Consumer, seal
from tests.node.fake_ledger import FakeNode
from tests.node.virtual_loop import VirtualLoop

DETECTION_S = HEARTBEAT_S + LEADER_TIMEOUT_S + 1


class Follower(FakeNode):
    """A node whose linearizable reads wait for a leader, as those of a real node do."""

    def __init__(self):
        super().__init__()
        self.connected = asyncio.Event()
        self.connected.set()
        self.error = NoLeaderError

    async def read_barrier(self, *, timeout_s):
        try:
            async with asyncio.timeout(timeout_s):
                await self.connected.wait()
        except TimeoutError:
            raise self.error("timed out") from None
        return self.applied_index


@pytest.fixture
def run():
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield runner.run


@pytest.fixture
def node():
    node = Follower()
    seal(node, count=3)
    return node


def problem_type(consumer):
    assert consumer.is_over
    assert "problem" == consumer.events[-1]["event"]
    return json.loads(consumer.events[-1]["data"])["type"].rpartition(":")[2]


@pytest.mark.parametrize("query", [b"", b"kind=other"])
@pytest.mark.parametrize("block_interval_s", [2.9, 4.9, 1000])
@pytest.mark.parametrize("delay_s", [0.1, 0.9, 2.5, 4.9])
def test_no_stream_is_silent_for_more_than_five_seconds(
    run, node, query, block_interval_s, delay_s
):
    """Clients give up after 7 s. Another stream is open already, and blocks may be filtered out."""
    times = []

    class Timed(Consumer):
        async def _write(self, _data):
            times.append(asyncio.get_running_loop().time())

    async def scenario():
        feed = EventFeed(node)
        Consumer(feed)
        await asyncio.sleep(delay_s)
        Timed(feed, query)
        for _ in range(int(40 / block_interval_s)):
            await asyncio.sleep(block_interval_s)
            seal(node)
        await asyncio.sleep(20)
        return asyncio.get_running_loop().time()

    end = run(scenario())
    assert max(later - earlier for earlier, later in pairwise([*times, end])) <= 5


@pytest.mark.parametrize(
    ("error", "expected"), [(NoLeaderError, "no-leader"), (BehindError, "unavailable")]
)
def test_stream_of_a_stale_node_ends_with_a_problem(run, node, error, expected):
    """The node is cut off, or it has a leader but applies nothing. Streams work again later."""

    async def scenario():
        feed = EventFeed(node)
        consumer = Consumer(feed, b"from=0")
        await asyncio.sleep(20)
        node.error = error
        node.connected.clear()
        await asyncio.sleep(DETECTION_S)
        assert ([0, 1, 2, 3], expected) == (consumer.indexes, problem_type(consumer))
        node.connected.set()
        again = Consumer(feed, b"from=0")
        await asyncio.sleep(60)
        assert not again.is_over

    run(scenario())


def test_stale_node_sends_its_backlog_before_the_problem(run, node):
    async def scenario():
        node.connected.clear()
        consumer = Consumer(EventFeed(node), b"from=0")
        consumer.reads.clear()
        await asyncio.sleep(DETECTION_S)
        consumer.reads.set()
        await asyncio.sleep(1)
        assert ([0, 1, 2, 3], "no-leader") == (consumer.indexes, problem_type(consumer))

    run(scenario())


def test_elections_do_not_end_a_stream(run, node):
    async def scenario():
        consumer = Consumer(EventFeed(node))
        for _ in range(20):
            node.connected.clear()
            await asyncio.sleep(2.5)
            node.connected.set()
            await asyncio.sleep(0.4)
        assert not consumer.is_over

    run(scenario())


def test_subscriber_ahead_of_a_node_that_is_catching_up_waits(run, node):
    async def scenario():
        node.error = BehindError
        node.connected.clear()
        consumer = Consumer(EventFeed(node), b"from=20")
        for _ in range(18):
            await asyncio.sleep(4)
            seal(node)
        await asyncio.sleep(1)
        assert ([20, 21], False) == (consumer.indexes, consumer.is_over)

    run(scenario())


@pytest.mark.parametrize(
    ("query", "last_event_id", "status"),
    [
        ("from=4", None, 200),
        ("from=5", None, 410),
        ("", b"3", 200),
        ("", b"4", 410),
        ("from=4&previous_hash={3}", None, 200),
        ("from=4&previous_hash={2}", None, 410),
        ("from=2&previous_hash={1}", b"3", 200),
        ("from=2&previous_hash={3}", b"3", 410),
        ("from=9&previous_hash={3}", b"1", 410),
    ],
)
def test_position_outside_the_chain_is_gone(run, node, query, last_event_id, status):
    async def scenario():
        headers = [(b"last-event-id", last_event_id)] if last_event_id else []
        text = query.format(*(block.hash.hex() for block in node.blocks))
        consumer = Consumer(EventFeed(node), text.encode(), *headers)
        await asyncio.sleep(30)
        assert status == (consumer.status or consumer.replies[0].status)
        assert not consumer.is_over

    run(scenario())


@pytest.mark.parametrize("blocks_after_election", [0, 10])
def test_position_is_checked_after_an_election(run, node, blocks_after_election):
    """The stream is open by then, so the error is an event. No block precedes it."""

    async def scenario():
        node.connected.clear()
        consumer = Consumer(EventFeed(node), b"from=9&previous_hash=" + b"a" * 64)
        await asyncio.sleep(3)
        assert (200, False) == (consumer.status, consumer.is_over)
        seal(node, count=blocks_after_election)
        node.connected.set()
        await asyncio.sleep(1)
        assert ([], "position-lost") == (consumer.indexes, problem_type(consumer))

    run(scenario())
