"""Members connect, disconnect and reconnect automatically over real sockets."""

import asyncio
import errno
import signal
import sys
from pathlib import Path

import pytest
import zmq
from nacl.signing import SigningKey

from bitnexus.node.keys.identity import Identity
from bitnexus.node.member.channel import Channel
from bitnexus.node.peers import transport
from bitnexus.node.system.aio.zmq_loop import SocketHub
from tests.node.transport_members import (
    CLUSTER,
    DEADLINE_S,
    NOWHERE,
    Member,
    Relay,
    only_message_is_from,
    soon,
)
from tests.stream_server import stream_server
from tests.support.waiting import spin_until

PROJECT = Path(__file__).parents[3]
CHILD = """
import asyncio, sys
from nacl.signing import SigningKey
from bitnexus.node.keys.identity import Identity
from bitnexus.node.peers.transport import Transport

async def main(seed, cluster, peer, address):
    loop = asyncio.get_running_loop()
    parent_gone = asyncio.Event()
    loop.add_reader(0, parent_gone.set)
    transport = Transport(
        identity=Identity.of(SigningKey(seed)),
        cluster_id=cluster,
        bind="127.0.0.1:0",
        on_message=lambda member, payload: None,
        on_disconnect=lambda member: None,
        on_failure=loop.call_exception_handler,
    )
    transport.set_peers({peer: address})
    await transport.start()
    print(transport.address, flush=True)
    await parent_gone.wait()
    await transport.close()

asyncio.run(main(*map(bytes.fromhex, sys.argv[1:4]), sys.argv[4]))
"""


@pytest.mark.asyncio
async def test_a_peer_that_moved_is_found(members):
    """Leaving the old address is not reported as a disconnection."""
    first, second = await members.pair()
    moved = await members.open(identity=second.identity)
    moved.meet(first)
    first.meet(moved)
    assert second.id == await soon(first.ups.get())
    assert first.send(moved, b"hello again")
    assert (first.id, b"hello again") == await soon(moved.inbox.get())
    assert first.downs.empty()
    assert second.inbox.empty()


@pytest.mark.asyncio
async def test_old_address_is_used_until_the_peer_is_reached_at_the_new_one(members):
    """The new address may be mistyped."""
    first, second = await members.pair()
    moved = await members.open(identity=second.identity)
    moved.meet(first)
    first.transport.set_peers({second.id: NOWHERE}, {second.id: [second.address]})
    await only_message_is_from(second, first)
    first.transport.set_peers({second.id: moved.address}, {second.id: [NOWHERE, second.address]})
    assert second.id == await soon(first.ups.get())
    await only_message_is_from(moved, first)
    assert [second.id] == list(first.transport.connected)
    assert not first.transport._former
    assert first.downs.empty()


@pytest.mark.asyncio
async def test_start_also_tries_the_old_address_of_a_peer(members):
    """A peer that was down during its move restarts at its old address."""
    first, second = await members.open(), await members.open()
    second.meet(first)
    first.transport.set_peers({second.id: NOWHERE}, {second.id: [second.address]})
    assert second.id == await soon(first.ups.get())
    await only_message_is_from(second, first)
    await second.transport.close()
    assert second.id == await soon(first.downs.get())
    assert not first.transport.connected


@pytest.mark.asyncio
async def test_a_peer_that_restarts_is_found_again(members):
    first, second = await members.pair()
    address = second.address
    await second.transport.close()
    assert second.id == await soon(first.downs.get())
    back = await members.open(identity=second.identity, bind=address)
    back.meet(first)
    assert second.id == await soon(first.ups.get())
    assert first.id == await soon(back.ups.get())
    assert first.send(back, b"welcome", Channel.BULK)
    assert (first.id, b"welcome") == await soon(back.inbox.get())
    await only_message_is_from(first, back)
    assert first.downs.empty()


@pytest.mark.asyncio
async def test_a_member_admitted_late_gets_in(members):
    """The refused member must retry explicitly, because libzmq does not."""
    first, second = await members.open(), await members.open()
    second.meet(first)
    await spin_until(lambda: first.transport.counters.refused_keys > 1)
    first.meet(second)
    assert first.id == await soon(second.ups.get())
    assert second.downs.empty()
    await only_message_is_from(first, second)


@pytest.mark.asyncio
async def test_a_foreign_server_at_a_peers_address_is_survived(members):
    """The transport keeps reconnecting until the real peer is at the address."""
    first = await members.open()
    answered = asyncio.Event()

    async def answer(_reader, writer):
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n" + bytes(64))
        await writer.drain()
        answered.set()
        writer.close()
        await writer.wait_closed()

    second = Member()
    async with stream_server(answer) as server:
        host, port = server.sockets[0].getsockname()
        first.transport.set_peers({second.id: f"{host}:{port}"})
        await soon(answered.wait())
    second = await members.open(identity=second.identity, bind=f"{host}:{port}")
    second.meet(first)
    assert second.id == await soon(first.ups.get())


@pytest.mark.asyncio
async def test_a_killed_process_is_noticed(members):
    """The kernel closes a dead process's connections, so the disconnection is immediate."""
    first = await members.open()
    child = Identity.of(SigningKey.generate())
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        CHILD,
        bytes(child.signing_key).hex(),
        CLUSTER.hex(),
        first.id.hex(),
        first.address,
        cwd=PROJECT,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        address = (await soon(process.stdout.readline())).decode().strip()
        first.transport.set_peers({child.public_key: address})
        assert child.public_key == await soon(first.ups.get())
        process.send_signal(signal.SIGKILL)
        assert child.public_key == await soon(first.downs.get())
        assert frozenset() == first.transport.connected
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@pytest.mark.asyncio
async def test_channels_fail_independently(members):
    """Only a broken control channel is a disconnection, and a bulk channel just reconnects."""
    first, second = await members.open(), await members.open()
    second.meet(first)
    async with Relay(second.address) as network:
        first.transport.set_peers({second.id: network.address})
        assert second.id == await soon(first.ups.get())
        assert first.send(second, bytes(100_000), Channel.BULK)
        await soon(second.inbox.get())
        control, bulk = sorted(network.connections, key=lambda each: each.carried_bytes)
        bulk.cut()
        assert second.id == await soon(first.ups.get())
        assert first.downs.empty()
        control.cut()
        assert second.id == await soon(first.downs.get())
        assert second.id == await soon(first.ups.get())
        await only_message_is_from(second, first)


@pytest.mark.asyncio
async def test_unresponsive_peer_is_disconnected(members):
    """After a power cut no connection is closed, so only missed pings reveal the failure."""
    first, second = await members.open(), await members.open()
    async with Relay(second.address) as network:
        second.meet(first)
        first.transport.set_peers({second.id: network.address})
        assert second.id == await soon(first.ups.get())
        network.fall_silent()
        assert second.id == await soon(first.downs.get())


@pytest.mark.asyncio
async def test_ping_ttl_tolerates_a_late_ping_and_only_one_ping_is_outstanding(members):
    """The TTL must outlast the next ping. A second outstanding ping can abort a frozen peer."""
    first, second = await members.open(), await members.open()
    second.meet(first)
    first.meet(second)
    assert second.id == await soon(first.ups.get())
    for link in first.transport._peers[second.id].links.values():
        options = (zmq.HEARTBEAT_TTL, zmq.HEARTBEAT_IVL, zmq.HEARTBEAT_TIMEOUT)
        told_ms, interval_ms, late_ms = map(link._push.getsockopt, options)
        assert told_ms >= interval_ms + late_ms
        assert late_ms <= interval_ms
        assert 0 < link._push.getsockopt(zmq.TCP_MAXRT) <= 10_000, "a ping alone needs up to 30 s"


@pytest.mark.asyncio
@pytest.mark.parametrize(("outage_s", "is_replaced"), [(0, True), (1_000, False)])
async def test_only_a_long_control_outage_replaces_the_bulk_connection(
    members, monkeypatch, outage_s, is_replaced
):
    monkeypatch.setattr(transport, "_OUTAGE_S", outage_s)
    first, second = await members.pair()
    links = first.transport._peers[second.id].links
    before = links[Channel.BULK]._push
    links[Channel.CONTROL].reconnect()
    assert second.id == await soon(first.ups.get())
    assert is_replaced == (links[Channel.BULK]._push is not before)
    assert first.send(second, b"block", Channel.BULK)
    assert (first.id, b"block") == await soon(second.inbox.get())
    assert first.ups.empty()


@pytest.mark.asyncio
async def test_closing_does_not_wait_for_a_silent_peer(members):
    """Queued messages for an unresponsive peer must not delay shutdown."""
    first, second = await members.open(), await members.open()
    async with Relay(second.address) as network:
        second.meet(first)
        first.transport.set_peers({second.id: network.address})
        assert second.id == await soon(first.ups.get())
        network.fall_silent()
        while first.send(second, bytes(1_000_000), Channel.BULK):
            pass
        await asyncio.wait_for(first.transport.close(), DEADLINE_S / 4)


@pytest.mark.asyncio
async def test_only_the_remote_side_reports_a_close_as_a_disconnection(members):
    first, second = await members.pair()
    await first.transport.close()
    assert first.id == await soon(second.downs.get())
    assert first.downs.empty()
    assert not first.send(second, b"too late")


@pytest.mark.asyncio
async def test_nothing_stale_reaches_a_peer_that_returns(members):
    """Messages to a dead peer are dropped and counted instead of queued."""
    first, second = await members.pair()
    address = second.address
    await second.transport.close()
    assert second.id == await soon(first.downs.get())
    await spin_until(lambda: first.transport.counters.disconnects == 2)
    for channel in Channel:
        assert not any(first.send(second, b"stale", channel) for _ in range(1_000))
    assert 2_000 == first.transport.counters.dropped_disconnected
    back = await members.open(identity=second.identity, bind=address)
    back.meet(first)
    assert second.id == await soon(first.ups.get())
    for channel in Channel:
        assert first.send(back, b"fresh", channel)
        assert (first.id, b"fresh") == await soon(back.inbox.get())


@pytest.mark.asyncio
async def test_messages_before_the_first_connection_are_dropped_and_counted(members):
    first, second = await members.open(), Member()
    first.transport.set_peers({second.id: NOWHERE})
    assert not any(first.send(second, b"early", channel) for channel in Channel)
    assert 2 == first.transport.counters.dropped_disconnected


@pytest.mark.asyncio
async def test_reconnect_is_retried_when_descriptors_run_out(members, monkeypatch):
    first, second = await members.pair()
    address = second.address
    opened = SocketHub.socket
    refusals = 4

    def scarce(hub, kind):
        nonlocal refusals
        if kind == zmq.PUSH and refusals:
            refusals -= 1
            raise zmq.ZMQError(errno.EMFILE)
        return opened(hub, kind)

    monkeypatch.setattr(SocketHub, "socket", scarce)  # patch first: links reopen during the close
    await second.transport.close()
    await spin_until(lambda: refusals == 0)
    back = await members.open(identity=second.identity, bind=address)
    back.meet(first)
    assert second.id == await soon(first.ups.get())
    assert first.failures.empty()


@pytest.mark.asyncio
async def test_members_connect_over_a_round_trip_of_600_ms(members):
    first, second = await members.open(), await members.open()
    async with Relay(second.address, round_trip_s=0.6) as relay:
        first.transport.set_peers({second.id: relay.address})
        second.meet(first)
        assert second.id == await soon(first.ups.get())
        await only_message_is_from(second, first)
