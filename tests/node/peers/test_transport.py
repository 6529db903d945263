"""The peer transport over real sockets: delivery, limits, internal errors and shutdown."""

import asyncio
import gc
import os
from functools import partial

import pytest
from nacl.signing import SigningKey

from bitnexus.node.keys.identity import Identity
from bitnexus.node.member.channel import Channel
from bitnexus.node.peers.transport import MAX_PAYLOAD_BYTES, TransportError
from tests.node.transport_members import NOWHERE, Member, Members, open_descriptors, soon, turn
from tests.support.waiting import spin_until


@pytest.mark.asyncio
@pytest.mark.parametrize("channel", Channel)
async def test_messages_arrive_both_ways_on_each_channel_with_their_sender(members, channel):
    first, second = await members.pair()
    assert first.send(second, b"ping", channel)
    assert (first.id, b"ping") == await soon(second.inbox.get())
    assert second.send(first, b"pong", channel)
    assert (second.id, b"pong") == await soon(first.inbox.get())


@pytest.mark.asyncio
@pytest.mark.parametrize("size", [0, 1, 33, 8_192, 65_536, MAX_PAYLOAD_BYTES])
async def test_payloads_up_to_the_limit_arrive_unchanged(members, size):
    first, second = await members.pair()
    payload = os.urandom(size)
    assert first.send(second, payload, Channel.BULK)
    assert (first.id, payload) == await soon(second.inbox.get())
    assert size == first.transport.counters.sent_bytes
    assert size == second.transport.counters.received_bytes


@pytest.mark.asyncio
async def test_a_payload_over_the_limit_is_never_sent(members):
    """The peer would close the connection, so such a payload is a bug in the sender."""
    first, second = await members.pair()
    with pytest.raises(AssertionError, match="frame limit"):
        first.send(second, bytes(MAX_PAYLOAD_BYTES + 1), Channel.BULK)


@pytest.mark.asyncio
async def test_order_holds_within_a_lane(members):
    """The order also holds if a drain ends early."""
    first, second = await members.pair()
    expected = [number.to_bytes(2, "big") for number in range(1_000)]
    heard = {b"c": [], b"b": []}
    for number in expected:
        await spin_until(partial(first.send, second, b"c" + number, Channel.CONTROL))
        await spin_until(partial(first.send, second, b"b" + number, Channel.BULK))
    while sum(map(len, heard.values())) < 2 * len(expected):
        _, payload = await soon(second.inbox.get())
        heard[payload[:1]].append(payload[1:])
    assert {b"c": expected, b"b": expected} == heard


@pytest.mark.asyncio
async def test_message_carries_the_id_of_the_authenticated_member(members):
    all_three = [await members.open() for _ in range(3)]
    for member in all_three:
        member.meet(*(other for other in all_three if other is not member))
    for member in all_three:
        assert {await soon(member.ups.get()), await soon(member.ups.get())} == {
            other.id for other in all_three if other is not member
        }
    receiver, *senders = all_three
    for sender in senders:
        assert sender.send(receiver, sender.id)
    for _ in senders:
        speaker, said = await soon(receiver.inbox.get())
        assert speaker == said
    assert {sender.id for sender in senders} == receiver.transport.connected


@pytest.mark.asyncio
async def test_new_connection_accepts_messages_immediately(members):
    """The connect callback can send, whether or not an earlier send failed."""
    first, second = await members.open(), await members.open()
    second.meet(first)
    taken = []
    first.transport._on_connect = lambda _: taken.extend(
        first.send(second, b"now", channel) for channel in Channel
    )
    first.meet(second)

    while not taken:
        for channel in Channel:
            first.send(second, b"yet?", channel)
        await turn()
    assert [True, True] == taken


@pytest.mark.asyncio
async def test_a_peer_that_does_not_read_costs_bounded_memory(members):
    """The transport accepts no more messages than the queues of both sides hold."""
    first, second = await members.pair()
    loop = asyncio.get_running_loop()
    body, taken = bytes(256 * 1_024), 0
    last_taken_s = loop.time()
    while loop.time() < last_taken_s + 0.1:  # lets the accepted messages leave the queue
        if first.send(second, body, Channel.BULK):
            taken += 1
            last_taken_s = loop.time()
            assert taken < 400, "no bound"


@pytest.mark.asyncio
async def test_a_full_queue_drops_and_never_waits(members):
    """The accepted messages still arrive in order."""
    first, second = await members.pair()
    taken = 0
    body = bytes(256 * 1_024)
    while first.send(second, taken.to_bytes(4, "big") + body, Channel.BULK):
        taken += 1
        assert taken < 1_000, "no bound"
    assert 1 == first.transport.counters.dropped_full
    assert first.send(second, b"urgent"), "the other channel is free"
    heard = []
    for _ in range(taken + 1):
        _, payload = await soon(second.inbox.get())
        heard.append(payload[:4])
    heard.remove(b"urge")
    assert [number.to_bytes(4, "big") for number in range(taken)] == heard
    assert taken + 1 == first.transport.counters.sent


@pytest.mark.asyncio
async def test_error_in_a_callback_goes_to_on_failure(members):
    """It is reported once, and no message is delivered afterwards."""
    first, second = await members.pair()
    heard = []

    def faulty(_member, payload):
        heard.append(payload)
        raise ZeroDivisionError

    first.transport._on_message = faulty
    for _ in range(3):
        assert second.send(first, b"once")
    assert isinstance(await soon(first.failures.get()), ZeroDivisionError)
    assert second.send(first, b"twice")
    await first.transport.close()
    assert first.id == await soon(second.downs.get())
    assert [b"once"] == heard
    assert first.failures.empty()


@pytest.mark.asyncio
async def test_error_in_a_disconnect_callback_goes_to_on_failure(members):
    first, second = await members.pair()

    def faulty(_member):
        raise ZeroDivisionError

    first.transport._on_disconnect = faulty
    await second.transport.close()
    assert isinstance(await soon(first.failures.get()), ZeroDivisionError)


@pytest.mark.asyncio
async def test_an_address_in_use_is_one_clear_error(members):
    """The error names the address and the cause, and no socket stays open."""
    first = await members.open()
    second = Member(bind=first.address)
    before = open_descriptors()
    with pytest.raises(TransportError) as raised:
        await second.transport.start()
    assert f"cannot listen for peers on {first.address}: Address already in use" == str(
        raised.value
    )
    assert open_descriptors() <= before


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "bind", ["", "127.0.0.1", ":7001", "127.0.0.1:", "127.0.0.1:x", "h:65536", "[]:1", "h:\u0661"]
)
async def test_invalid_bind_address_is_one_clear_error(bind):
    with pytest.raises(TransportError, match=r"is not host:port|must be 0 to 65535"):
        await Member(bind=bind).transport.start()


@pytest.mark.asyncio
async def test_a_host_name_is_looked_up_for_listening(members):
    """A member's address may be a host name, but libzmq binds only to numeric addresses."""
    host, _, _ = (await members.open(bind="localhost:0")).address.rpartition(":")
    assert host in {"127.0.0.1", "[::1]"}


@pytest.mark.asyncio
async def test_closing_releases_every_descriptor(members):
    before = open_descriptors()
    async with Members() as brief:
        first, second = await brief.pair()
        assert first.send(second, bytes(1_000_000), Channel.BULK)
        nobody = Identity.of(SigningKey.generate()).public_key
        first.transport.set_peers({second.id: second.address, nobody: NOWHERE})
        third = await brief.open()
        third.meet(first)
        await spin_until(lambda: first.transport.counters.refused_keys > 0)
    gc.collect()
    assert open_descriptors() <= before


@pytest.mark.asyncio
async def test_closing_twice_is_harmless(members):
    first, _second = await members.pair()
    await asyncio.gather(first.transport.close(), first.transport.close())
