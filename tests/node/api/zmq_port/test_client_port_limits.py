"""The client port enforces each limit on broken and hostile clients without affecting others.

The tests use raw sockets and an in-memory node, and lower the limits to save time and memory.
"""

import asyncio
import itertools
from contextlib import AsyncExitStack

import pytest

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.api.zmq_port.server import ClientPort
from bitnexus.node.protocol.input.uuid7 import new_transaction_id
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.node.protocol.port_messages import MAX_MESSAGE_BYTES, Submit, encode_requests
from bitnexus.node.system.limits.buffer_limits import RATE_GRACE_S, source_of
from tests.node.curve_client import greeting
from tests.node.port_stage import PortStage, RawClient, look_up, port_stage
from tests.support.waiting import spin_until

pytestmark = pytest.mark.asyncio


def with_limits(**limits):
    """Open a port that overrides these limits and checks its timeouts frequently."""
    return port_stage(limits=PortStage.limits(**{"tick_s": 0.01, "stop_s": 0.2, **limits}))


def submit(number, count=1, wait=Wait.COMMITTED):
    """Return a request with new transactions."""
    raws = [
        encode_transaction(
            transaction_id=new_transaction_id(), user_id="alice", kind="deposit", payload=1
        )
        for _ in range(count)
    ]
    return Submit(number, wait, 60_000, tuple(raws))


# Connections


@pytest.mark.parametrize("limits", [{"connections": 2}, {"connections_per_source": 2}])
async def test_connections_are_limited_in_total_and_per_address(limits):
    async with with_limits(**limits) as stage, AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(RawClient(stage)) for _ in range(2)]
        await first.shake_hands()
        await second.shake_hands()
        for _ in range(3):
            async with RawClient(stage) as third:
                assert b"" == await third.ended()
        assert 3 == stage.port.metrics["client_connections_turned_away_total"]
        assert await second.is_served()
        first.writer.transport.abort()
        await spin_until(lambda: stage.port.metrics["client_connections"] == 1)
        async with RawClient(stage) as third:
            await third.shake_hands()


async def test_unauthenticated_connections_do_not_lock_clients_out():
    """The oldest pending handshake is evicted, but never an authenticated connection."""
    async with with_limits(connections=3) as stage, AsyncExitStack() as stack:
        known = await stack.enter_async_context(RawClient(stage))
        await known.shake_hands()
        silent = [await stack.enter_async_context(RawClient(stage)) for _ in range(2)]
        await spin_until(lambda: stage.port.metrics["client_connections"] == 3)
        late = await stack.enter_async_context(RawClient(stage))
        await late.shake_hands()
        await silent[0].ended()
        assert 1 == stage.port.metrics["client_dropped_crowded_out_total"]
        assert await known.is_served()
        assert await late.is_served()


async def test_evicted_client_is_closed_despite_unread_answers():
    """After a protocol error, a graceful close would wait for the client to read its responses."""
    async with with_limits(connections=1) as stage, RawClient(stage) as hog:
        await hog.shake_hands()
        hog.read_nothing()
        (connection,) = stage.port._connections
        transport = connection._transport
        transport.set_write_buffer_limits(high=1 << 30)
        transport.write(bytes(32 << 20))  # more than the kernel buffers
        hog.send(b"\x01\0")
        await spin_until(transport.is_closing)
        assert transport.get_write_buffer_size() > 0
        async with RawClient(stage) as late:
            await late.shake_hands()
        assert 0 == transport.get_write_buffer_size()


async def test_connections_leave_descriptors_to_the_node(monkeypatch):
    """The port uses at most half of the open-file limit."""
    monkeypatch.setattr("resource.getrlimit", lambda _: (3, 3))
    async with with_limits() as stage, RawClient(stage) as first:
        await first.shake_hands()
        async with RawClient(stage) as second:
            assert b"" == await second.ended()


async def test_handshakes_are_scheduled_fairly():
    """The receive callback does no computation, and every client is eventually served."""
    async with with_limits(turn_s=0.0) as stage, AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(RawClient(stage)) for _ in range(20)]
        await asyncio.gather(*(client.shake_hands() for client in clients))
        late = await stack.enter_async_context(RawClient(stage))
        await spin_until(lambda: stage.port.metrics["client_connections"] == 21)
        connection = list(stage.port._connections)[-1]
        connection.data_received(greeting() + late.curve.hello())
        assert (0, False) == (connection._session.frames_taken, stage.port._awake == {})
        assert all([await client.is_served() for client in clients])


async def test_flood_of_frames_is_decrypted_in_slices():
    """One read can hold thousands of frames, and reading pauses until they are decrypted."""
    async with with_limits() as stage, RawClient(stage) as client:
        await client.shake_hands()
        assert await client.is_served()
        (connection,) = stage.port._connections
        before = connection._session.frames_taken
        pong = b"\x04PONG"
        connection.data_received(
            b"".join(client.curve.message(pong, inner=2) for _ in range(5_000))
        )
        assert (before, True) == (connection._session.frames_taken, connection._is_paused)
        assert connection.work()
        assert 0 < connection._session.frames_taken - before < 500
        await stage.heard_frames(before + 5_000)
        assert await client.is_served()


async def test_client_that_sends_too_much_before_its_handshake_is_dropped():
    async with with_limits() as stage, RawClient(stage) as client:
        client.send(greeting() + bytes(5_000))
        await client.ended()
        assert 1 == stage.port.dropped["too_large"]


async def test_source_is_an_ipv4_address_or_an_ipv6_network():
    assert source_of("192.0.2.1") == source_of("::ffff:192.0.2.1")
    assert source_of("2001:db8::1") == source_of("2001:db8::2:3")
    assert 4 == len({source_of(one) for one in ("192.0.2.1", "192.0.2.2", "::1", "2001:db8::1")})


# Timeouts


@pytest.mark.parametrize("sent", [b"", b"\xff", greeting()[:63], greeting(), greeting() + b"\x04"])
async def test_unfinished_handshake_times_out(sent):
    async with with_limits(handshake_s=0.05) as stage, RawClient(stage) as client:
        client.send(sent)
        await client.ended()
        assert 1 == stage.port.dropped["handshake_time"]


async def test_trickled_bytes_do_not_extend_the_timeout():
    async with with_limits(handshake_s=0.1) as stage, RawClient(stage) as client:
        ended = asyncio.create_task(client.ended())
        hello = greeting() + client.curve.hello()
        while not ended.done():
            client.send(hello[:1])
            hello = hello[1:]
            await asyncio.wait({ended}, timeout=0.01)
        assert 1 == stage.port.dropped["handshake_time"]


async def test_a_message_that_never_ends_is_dropped():
    """The timeout covers the whole message, even if the client keeps sending."""
    async with with_limits(arrival_s=0.1) as stage, RawClient(stage) as client:
        await client.shake_hands()
        ended = asyncio.create_task(client.ended())
        client.send(b"\x02" + (1_000_000).to_bytes(8, "big"))
        for count in itertools.count():
            client.send(b"%d" % count)
            if (await asyncio.wait({ended}, timeout=0.01))[0]:
                break
        assert 1 == stage.port.dropped["arrival_time"]


async def test_message_timeout_starts_at_its_first_bytes():
    async with with_limits(arrival_s=0.4) as stage, RawClient(stage) as client:
        await client.shake_hands()
        loop = asyncio.get_running_loop()
        message = client.curve.message(encode_requests([look_up(1)]))
        begins, ends = loop.time() + 0.5, loop.time() + 0.6
        await spin_until(lambda: loop.time() > begins)
        client.send(message[:20])
        await spin_until(lambda: loop.time() > ends)
        client.send(message[20:])
        assert {1} == set(await client.answers_to(1))


@pytest.mark.parametrize("minor", [0, 1])
async def test_a_silent_client_is_dropped(minor):
    """A ZMTP 3.1 client gets a PING first, and a 3.0 client gets a longer timeout instead."""
    limits = {"ping_after_s": 0.02, "silent_s": 0.1, "unpinged_silent_s": 0.2}
    async with with_limits(**limits) as stage, RawClient(stage) as client:
        client.send(greeting(minor=minor))
        await client.reader.readexactly(64)
        client.send(client.curve.hello())
        client.curve.take_welcome(await client.frame())
        client.send(client.curve.initiate())
        client.curve.take_ready(await client.frame())
        asked = client.curve.opened(await client.ended())
        assert 1 == stage.port.dropped["silent"]
        assert {(2, b"\x04PING\0\0")} == set(asked) if minor else not asked


async def test_client_is_dropped_after_the_ttl_of_its_last_ping():
    """RFC 37 defines the TTL."""
    async with with_limits() as stage, RawClient(stage) as client:
        await client.shake_hands()
        client.send(client.curve.message(b"\x04PING\0\x01", inner=2))
        await client.ended()
        assert 1 == stage.port.dropped["silent"]


# Memory


async def test_a_client_with_many_unanswered_requests_is_not_read_from():
    """The node receives a bounded number of requests, and all are eventually answered."""
    async with with_limits(unanswered_requests=8) as stage, RawClient(stage) as client:
        stage.node.gate = asyncio.Event()
        await client.shake_hands()
        for number in range(2_000):
            client.request(submit(number))
        await spin_until(lambda: len(stage.node.calls) > 0)
        (connection,) = stage.port._connections
        await spin_until(lambda: connection._is_paused)
        assert sum(len(call.transactions) for call in stage.node.calls) <= 256
        stage.node.gate.set()
        assert set(range(2_000)) == set(await client.answers_to(2_000))
        assert 2_000 == stage.node.recorded


async def test_a_client_with_many_unanswered_transactions_is_not_read_from():
    """A batch counts by its number of transactions."""
    async with with_limits(unanswered_transactions=1_000) as stage, RawClient(stage) as client:
        stage.node.gate = asyncio.Event()
        await client.shake_hands()
        client.request(*(submit(number, 500) for number in range(20)))
        await spin_until(lambda: bool(stage.node.calls))
        await stage.at_rest()
        (connection,) = stage.port._connections
        assert (2, True) == (len(stage.node.calls), connection._is_paused)
        stage.node.gate.set()
        assert 20 == len(await client.answers_to(20))
        assert 10_000 == stage.node.recorded


async def test_requests_in_one_message_count_one_by_one():
    """Requests above the limit wait in their message."""
    async with with_limits(unanswered_requests=8) as stage, RawClient(stage) as client:
        stage.node.gate = asyncio.Event()
        await client.shake_hands()
        client.request(*(submit(number, 2) for number in range(100)))
        await spin_until(lambda: bool(stage.node.calls))
        await stage.at_rest()
        assert 8 == len(stage.node.calls)
        stage.node.gate.set()
        assert 100 == len(await client.answers_to(100))


async def test_a_client_that_reads_no_answers_is_dropped():
    """The port first stops reading, which bounds the responses, and then times the client out."""
    async with with_limits(unread_s=0.2) as stage, RawClient(stage) as client:
        await client.shake_hands()
        client.read_nothing()
        message = encode_requests([look_up(number) for number in range(1_024)])
        (connection,) = stage.port._connections
        while connection.unread_since is None:
            await client.push(client.curve.message(message))
        heard = stage.port.requests
        while not stage.port.dropped["unread"]:
            await client.push(client.curve.message(message))
        assert (1, heard) == (stage.port.dropped["unread"], stage.port.requests)


async def test_unread_responses_are_bounded_in_total():
    """The client that reads least is dropped first."""
    async with with_limits(unsent_total_bytes=1) as stage, RawClient(stage) as client:
        await client.shake_hands()
        client.read_nothing()
        message = encode_requests([look_up(number) for number in range(1_024)])
        while not stage.port.dropped["unread"]:
            await client.push(client.curve.message(message))
        assert 1 == stage.port.dropped["unread"]


async def test_large_messages_share_a_buffer_limit_and_wait_in_order():
    """The port pauses a client until another client finishes or disconnects."""
    room_bytes = MAX_MESSAGE_BYTES + (65 << 10)
    limits = {"large_total_bytes": room_bytes, "large_source_bytes": room_bytes}
    head = b"\x02" + MAX_MESSAGE_BYTES.to_bytes(8, "big")
    async with with_limits(**limits) as stage, RawClient(stage) as hog, RawClient(stage) as honest:
        await hog.shake_hands()
        await honest.shake_hands()
        hog.send(head + bytes(1_000))
        await spin_until(lambda: stage.port.budget.used_bytes > MAX_MESSAGE_BYTES)
        honest.request(submit(1, 10_000))
        await spin_until(lambda: len(stage.port.budget._waiting) == 1)
        small = await RawClient(stage).__aenter__()
        await small.shake_hands()
        small.request(submit(1))
        assert {1} == set(await small.answers_to(1))
        small.writer.transport.abort()
        assert 1 == stage.node.recorded
        hog.writer.transport.abort()
        assert {1} == set(await honest.answers_to(1))
        assert 10_001 == stage.node.recorded


def large(number, count):
    """Return a request whose size is a multiple of 60,000 bytes."""
    raws = [
        encode_transaction(
            transaction_id=new_transaction_id(), user_id="a", kind="note", payload="x" * 60_000
        )
        for _ in range(count)
    ]
    return Submit(number, Wait.ACCEPTED, 60_000, tuple(raws))


async def test_consecutive_large_messages_do_not_deadlock():
    """Each of two clients starts a second message that does not fit with the other's first."""
    room_bytes = MAX_MESSAGE_BYTES + (65 << 10)
    limits = {"large_total_bytes": room_bytes, "large_source_bytes": room_bytes}
    async with with_limits(**limits) as stage, RawClient(stage) as one, RawClient(stage) as other:
        ends = []
        for client in (one, other):
            await client.shake_hands()
            first = client.curve.message(encode_requests([large(1, 70)]))
            client.send(first[:-100])
            ends.append(first[-100:] + client.curve.message(encode_requests([large(2, 75)])))
        sessions = [connection._session for connection in stage.port._connections]
        await spin_until(lambda: all(one.buffered_bytes > 70 * 60_000 for one in sessions))
        assert stage.port.budget.used_bytes > 2 * 70 * 60_000
        for client, end in zip((one, other), ends, strict=True):
            client.send(end)
        for client in (one, other):
            assert {1, 2} == set(await client.answers_to(2))


async def test_a_large_message_that_comes_slowly_is_dropped():
    """A large message holds buffer space that others wait for, but a small message may be slow."""
    head = b"\x02" + MAX_MESSAGE_BYTES.to_bytes(8, "big")
    async with with_limits() as stage, RawClient(stage) as hog:
        await hog.shake_hands()
        (connection,) = stage.port._connections
        hog.send(head + bytes(1_000))
        await spin_until(lambda: stage.port.budget.used_bytes > MAX_MESSAGE_BYTES)
        connection.check_timeouts(stage.port.now + RATE_GRACE_S - 1)
        assert 0 == stage.port.dropped["arrival_time"]
        connection.check_timeouts(stage.port.now + RATE_GRACE_S + 1)
        assert 1 == stage.port.dropped["arrival_time"]


class Clock:
    """A manual clock for all ports."""

    def __init__(self, monkeypatch):
        self.now = 1_000.0
        monkeypatch.setattr(ClientPort, "now", property(lambda _: self.now))


async def test_bursts_do_not_extend_the_timeout_of_a_large_message(monkeypatch):
    """Each burst pauses the port briefly, and the time before the pause still counts."""
    clock = Clock(monkeypatch)
    async with with_limits(tick_s=60) as stage, RawClient(stage) as hog:
        await hog.shake_hands()
        (connection,) = stage.port._connections
        connection.data_received(b"\x02" + MAX_MESSAGE_BYTES.to_bytes(8, "big"))
        for _ in range(4):
            await stage.at_rest()
            assert not connection._is_paused
            clock.now += RATE_GRACE_S / 2
            connection.data_received(bytes(20_000))
            assert connection._is_paused
        await stage.at_rest()
        connection.check_timeouts(clock.now)
        assert 1 == stage.port.dropped["arrival_time"]


async def test_message_does_not_time_out_while_the_port_is_not_reading(monkeypatch):
    """Its timeout starts once the previous message has its response."""
    clock = Clock(monkeypatch)
    limits = {"tick_s": 60, "unanswered_requests": 1}
    async with with_limits(**limits) as stage, RawClient(stage) as client:
        stage.node.gate = asyncio.Event()
        await client.shake_hands()
        (connection,) = stage.port._connections
        # Send both together, so that the second starts before the port stops reading.
        first = client.curve.message(encode_requests([submit(1)]))
        second = client.curve.message(encode_requests([submit(2, 2_000)]))
        connection.data_received(first + second[:1_000])
        await spin_until(lambda: bool(stage.node.calls))
        await stage.at_rest()
        assert connection._is_paused
        clock.now += 100
        connection.check_timeouts(clock.now)
        stage.node.gate.set()
        assert {1} == set(await client.answers_to(1))
        await stage.at_rest()
        assert not connection._is_paused
        connection.check_timeouts(clock.now)
        client.send(second[1_000:])
        assert {2} == set(await client.answers_to(1))
        assert 0 == sum(stage.port.dropped.values())


async def test_a_message_beyond_the_limit_is_dropped_by_its_header():
    """No buffer space is requested for the message."""
    async with with_limits() as stage, RawClient(stage) as client:
        await client.shake_hands()
        client.send(b"\x02" + (MAX_MESSAGE_BYTES + 34).to_bytes(8, "big"))
        await client.ended()
        assert 1 == stage.port.dropped["too_large"]


# Forged and broken input


async def test_forged_and_replayed_messages_close_only_their_connection():
    async with with_limits() as stage, RawClient(stage) as other:
        await other.shake_hands()
        for reason, count in (("forged", 0), ("replayed", 1), ("multipart", 0)):
            async with RawClient(stage) as liar:
                await liar.shake_hands()
                message = liar.curve.message(encode_requests([look_up(1)]))
                if reason == "multipart":
                    message = b"\x01" + message[1:]
                elif reason == "forged":
                    message = message[:-1] + bytes((message[-1] ^ 1,))
                liar.send(message * (count + 1))
                await liar.ended()
                assert 1 == stage.port.dropped[reason]
        assert await other.is_served()
        assert 1 == stage.port.metrics["client_connections"]


async def test_end_of_stream_at_any_point_is_not_an_error():
    async with with_limits() as stage:
        for cut in (0, 1, 64, 100, 266):
            async with RawClient(stage) as client:
                client.send((greeting() + client.curve.hello())[:cut])
                client.writer.write_eof()
                await client.ended()
        await spin_until(lambda: stage.port.metrics["client_connections"] == 0)


async def test_flood_of_pings_with_unread_pongs_is_bounded():
    """The port stops reading once the PONGs accumulate."""
    async with with_limits(unread_s=0.2) as stage, RawClient(stage) as client:
        await client.shake_hands()
        client.read_nothing()
        while not stage.port.dropped["unread"]:
            pings = [client.curve.message(b"\x04PING\0\0" + bytes(16), inner=2) for _ in range(500)]
            await client.push(b"".join(pings))
        assert 1 == stage.port.dropped["unread"]
