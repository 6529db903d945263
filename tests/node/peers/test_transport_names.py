"""Peers with host names, over real sockets and with a scripted resolver."""

import asyncio
import socket
import threading
from itertools import pairwise

import pytest
from structlog.testing import capture_logs

from bitnexus.node.member.channel import Channel
from bitnexus.node.peers.resolver import look_up
from tests.node.transport_members import (
    NOWHERE,
    FakeResolver,
    Members,
    Relay,
    only_message_is_from,
    open_descriptors,
    soon,
    unknown_member,
)
from tests.stream_server import stream_server
from tests.support.waiting import spin_until


@pytest.fixture
def names():
    """A resolver without any names."""
    resolver = FakeResolver()
    yield resolver
    resolver.close()


@pytest.mark.asyncio
async def test_a_name_that_appears_late_is_found(members, names):
    """An unresolvable name raises an alarm, is logged once, and is retried until it resolves."""
    first, second = await members.open(look_up=names), await members.open()
    second.meet(first)
    with capture_logs() as logs:
        first.transport.set_peers({second.id: "late.test:7001"})
        await spin_until(lambda: first.transport.counters.unusable == 3)
        assert {
            second.id: "cannot connect to peer late.test:7001: no such name"
        } == first.transport.unusable
        names.answers["late.test"] = (NOWHERE,)
        await spin_until(lambda: not first.transport.unusable)
        names.answers["late.test"] = (second.address,)
        assert second.id == await soon(first.ups.get())
    assert {} == first.transport.unusable
    assert 100 == first.transport._peers[second.id].route._delay_ms, "the next search starts soon"
    assert ["peer_unusable"] == [log["event"] for log in logs]


@pytest.mark.asyncio
async def test_lack_of_threads_postpones_a_lookup(members, names, monkeypatch):
    """The peer is temporarily unusable, and nothing else is affected."""
    first, second = await members.open(look_up=names), await members.open()
    names.answers["peer.test"] = (second.address,)
    second.meet(first)
    with monkeypatch.context() as scarce:

        def refuse(_thread):
            raise RuntimeError("can't start new thread")

        scarce.setattr(threading.Thread, "start", refuse)
        first.transport.set_peers({second.id: "peer.test:7001"})
        await spin_until(lambda: first.transport.counters.unusable > 0)
    assert {
        second.id: "cannot connect to peer peer.test:7001: can't start new thread"
    } == first.transport.unusable
    assert second.id == await soon(first.ups.get())


@pytest.mark.asyncio
async def test_numeric_addresses_are_not_looked_up(members, names):
    first = await members.open(look_up=names)
    for host in ("127.0.0.1", "[::1]"):
        second = await members.open(bind=f"{host}:0")
        second.meet(first)
        first.meet(second)
        assert all(link._push for link in first.transport._peers[second.id].links.values())
        assert second.id == await soon(first.ups.get())
    assert [] == names.asked


@pytest.mark.asyncio
@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
async def test_a_peer_behind_a_name_is_reached(members, names, host):
    """IPv4 and IPv6 results both work, and each peer is looked up once."""
    first, second = await members.open(look_up=names), await members.open(bind=f"{host}:0")
    names.answers["peer.test"] = (second.address,)
    second.meet(first)
    first.transport.set_peers({second.id: "peer.test:7001"})
    assert second.id == await soon(first.ups.get())
    for channel in Channel:
        assert first.send(second, b"hello", channel)
        assert (first.id, b"hello") == await soon(second.inbox.get())
    assert 1 == names.times_asked("peer.test")


@pytest.mark.asyncio
async def test_system_resolver_is_the_default(members):
    first, second = await members.open(), await members.open()
    second.meet(first)
    port = second.address.rpartition(":")[2]
    first.transport.set_peers({second.id: f"localhost:{port}"})
    assert second.id == await soon(first.ups.get())


def test_system_resolver_returns_each_endpoint_once(monkeypatch):
    """Endpoints keep the resolver's order, and IPv6 addresses are in brackets."""
    found = [
        (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("fd00::1", 7001, 0, 0)),
        (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("192.0.2.1", 7001)),
        (socket.AF_INET, socket.SOCK_STREAM, 132, "", ("192.0.2.1", 7001)),
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    assert ("[fd00::1]:7001", "192.0.2.1:7001") == look_up("peer.test", 7001)


@pytest.mark.asyncio
async def test_hanging_lookups_do_not_block_other_peers(members, names):
    first = await members.open(look_up=names)
    second, third = await members.open(), await members.open()
    second.meet(first)
    third.meet(first)
    hanging = [f"hanging{number}.test" for number in range(20)]
    names.hold(*hanging)
    names.answers["peer.test"] = (third.address,)
    first.transport.set_peers(
        {unknown_member(): f"{name}:7001" for name in hanging}
        | {second.id: second.address, third.id: "peer.test:7001"}
    )
    assert {second.id, third.id} == {await soon(first.ups.get()), await soon(first.ups.get())}
    await spin_until(lambda: len(names.asked) == len(hanging) + 1)
    await only_message_is_from(second, first)


@pytest.mark.asyncio
async def test_hanging_lookups_are_bounded(members, names):
    """Abandoned lookups keep their threads, so too many of them postpone new lookups."""
    first = await members.open(look_up=names)
    second = await members.open()
    second.meet(first)
    hanging = [f"hanging{number}.test" for number in range(32)]
    names.hold(*hanging)
    names.answers["peer.test"] = (second.address,)
    for name in hanging:
        first.transport.set_peers({unknown_member(): f"{name}:7001"})
    first.transport.set_peers({second.id: "peer.test:7001"})
    cause = "cannot connect to peer peer.test:7001: too many DNS lookups are in progress"
    await spin_until(lambda: {second.id: cause} == first.transport.unusable)
    names.release()
    assert second.id == await soon(first.ups.get())


@pytest.mark.asyncio
async def test_endpoints_are_tried_in_order(members, names):
    """The first endpoint is down, the next have other servers, and the last has the peer."""
    first, second, other = [await members.open(look_up=names) for _ in range(3)]
    served = asyncio.Event()

    async def hang_up(_reader, writer):
        served.set()
        writer.close()
        await writer.wait_closed()

    second.meet(first)
    async with stream_server(hang_up) as server:
        host, port = server.sockets[0].getsockname()
        names.answers["peer.test"] = (
            "no number:1",  # libzmq refuses this one
            NOWHERE,
            f"{host}:{port}",
            other.address,
            second.address,
        )
        first.transport.set_peers({second.id: "peer.test:7001"})
        assert second.id == await soon(first.ups.get())
        assert served.is_set()
    assert other.transport.counters.refused_handshakes > 0
    await only_message_is_from(second, first)


@pytest.mark.asyncio
async def test_last_working_endpoint_is_tried_first(members, names):
    first, second = await members.open(look_up=names), await members.open()
    second.meet(first)
    names.answers["peer.test"] = (NOWHERE, second.address)
    first.transport.set_peers({second.id: "peer.test:7001"})
    assert second.id == await soon(first.ups.get())
    control = first.transport._peers[second.id].links[Channel.CONTROL]
    sought = asyncio.Queue()
    first.transport._on_disconnect = lambda _: sought.put_nowait(control._endpoint)
    address = second.address
    await second.transport.close()
    assert address == await soon(sought.get())


@pytest.mark.asyncio
async def test_name_that_resolves_to_another_member_does_not_connect(members, names):
    """The key identifies a peer, and the name does not."""
    first, second = await members.open(look_up=names), await members.open()
    second.meet(first)
    absent = unknown_member()
    names.answers["absent.test"] = (second.address,)
    first.transport.set_peers({absent: "absent.test:7001"})
    await spin_until(lambda: second.transport.counters.refused_handshakes > 3)
    assert frozenset() == first.transport.connected
    assert not any(first.transport.send(absent, channel, b"for you alone") for channel in Channel)


@pytest.mark.asyncio
async def test_a_peer_that_moved_behind_its_name_is_found(members, names):
    """A broken connection resolves the name again."""
    first, second = await members.open(look_up=names), await members.open()
    names.answers["peer.test"] = (second.address,)
    first.transport.set_peers({second.id: "peer.test:7001"})
    second.meet(first)
    assert second.id == await soon(first.ups.get())
    moved = await members.open(identity=second.identity)
    moved.meet(first)
    names.answers["peer.test"] = (moved.address,)
    await second.transport.close()
    assert second.id == await soon(first.ups.get())
    await only_message_is_from(moved, first)


@pytest.mark.asyncio
async def test_a_connection_outlives_its_name(members, names):
    """If one channel resolves the name to a new address, the other channel stays connected."""
    first, second = await members.open(look_up=names), await members.open()
    second.meet(first)
    async with Relay(second.address) as network:
        names.answers["peer.test"] = (network.address,)
        first.transport.set_peers({second.id: "peer.test:7001"})
        assert second.id == await soon(first.ups.get())
        assert first.send(second, bytes(100_000), Channel.BULK)
        await soon(second.inbox.get())
        names.answers["peer.test"] = (second.address,)
        max(network.connections, key=lambda each: each.carried_bytes).cut()
        assert second.id == await soon(first.ups.get())
        await spin_until(
            lambda: first.transport._peers[second.id].route.endpoints == (second.address,)
        )
        control = first.transport._peers[second.id].links[Channel.CONTROL]
        assert (True, network.address) == (control.connected, control._endpoint)
        assert first.downs.empty()


@pytest.mark.asyncio
@pytest.mark.parametrize("endpoints", [(NOWHERE,), (NOWHERE, "127.0.0.2:1")])
async def test_name_of_an_unreachable_endpoint_is_resolved_again(members, names, endpoints):
    first, second = await members.open(look_up=names), await members.open()
    second.meet(first)
    names.answers["peer.test"] = endpoints
    first.transport.set_peers({second.id: "peer.test:7001"})
    await spin_until(lambda: names.times_asked("peer.test") > 1)
    assert {} == first.transport.unusable
    names.answers["peer.test"] = (second.address,)
    assert second.id == await soon(first.ups.get())


@pytest.mark.asyncio
@pytest.mark.parametrize("hangs", [True, False])
async def test_a_resolver_that_is_down_breaks_nothing(members, names, hangs):
    """Known endpoints stay in use while the resolver hangs or fails."""
    first, second = await members.open(look_up=names), await members.open()
    names.answers["peer.test"] = (second.address,)
    first.transport.set_peers({second.id: "peer.test:7001"})
    second.meet(first)
    assert second.id == await soon(first.ups.get())
    if hangs:
        names.hold("peer.test")
    names.answers.clear()
    address = second.address
    await second.transport.close()
    await spin_until(lambda: names.times_asked("peer.test") > 1)
    back = await members.open(identity=second.identity, bind=address)
    back.meet(first)
    assert second.id == await soon(first.ups.get())
    with capture_logs() as logs:
        names.release()
        await spin_until(lambda: first.transport._resolver._running == 0)
    assert first.transport.counters.unusable > 0
    assert {} == first.transport.unusable
    assert (address,) == first.transport._peers[second.id].route.endpoints
    assert [] == logs
    await only_message_is_from(back, first)


@pytest.mark.asyncio
async def test_lookups_back_off(members, names):
    """Both channels share one lookup, and its retry interval grows."""
    first = await members.open(look_up=names)
    first.transport.set_peers({unknown_member(): "absent.test:7001"})
    await spin_until(lambda: len(names.asked) == 4)
    pauses = [later - sooner for (_, sooner), (_, later) in pairwise(names.asked)]
    assert [True] * 3 == [
        least <= pause for least, pause in zip((0.1, 0.2, 0.4), pauses, strict=True)
    ]


# Peer changes while a lookup is in flight


@pytest.mark.asyncio
async def test_a_new_address_does_not_wait_for_the_old_name(members, names):
    """The result for the old address is ignored."""
    first, second = await members.open(look_up=names), await members.open()
    second.meet(first)
    names.answers["old.test"] = (NOWHERE,)
    names.hold("old.test")
    first.transport.set_peers({second.id: "old.test:7001"})
    await spin_until(lambda: names.times_asked("old.test") == 1)
    first.transport.set_peers({second.id: second.address})
    assert second.id == await soon(first.ups.get())
    names.release()
    await spin_until(lambda: first.transport._resolver._running == 0)
    assert frozenset([second.id]) == first.transport.connected
    assert (second.address,) == first.transport._peers[second.id].route.endpoints
    await only_message_is_from(second, first)


@pytest.mark.asyncio
async def test_setting_the_same_peers_does_not_restart_a_lookup(members, names):
    first, second = await members.open(look_up=names), await members.open()
    second.meet(first)
    names.answers["peer.test"] = (second.address,)
    names.hold("peer.test")
    for _ in range(2):
        first.transport.set_peers({second.id: "peer.test:7001"})
        await spin_until(lambda: names.times_asked("peer.test") == 1)
    names.release()
    assert second.id == await soon(first.ups.get())
    assert 1 == names.times_asked("peer.test")


@pytest.mark.asyncio
async def test_lookup_result_for_a_removed_peer_is_ignored(members, names):
    first, second = await members.open(look_up=names), await members.open()
    names.answers["peer.test"] = (second.address,)
    names.hold("peer.test", "absent.test")
    before = open_descriptors()
    first.transport.set_peers({second.id: "peer.test:7001", unknown_member(): "absent.test:7001"})
    await spin_until(lambda: len(names.asked) == 2)
    first.transport.set_peers({})
    names.release()
    await spin_until(lambda: first.transport._resolver._running == 0)
    assert open_descriptors() <= before
    assert 0 == first.transport.counters.unusable


@pytest.mark.asyncio
@pytest.mark.parametrize("waits", ["for the resolver", "to ask again", "to connect again"])
async def test_closing_leaves_no_lookup(members, names, waits):
    """Closing does not wait for a lookup or a retry, and no work continues afterwards."""
    before = open_descriptors()
    first = await members.open(look_up=names)
    names.answers["peer.test"] = (NOWHERE,)
    if waits == "for the resolver":
        names.hold("peer.test")
    if waits == "to ask again":
        names.answers.clear()
    first.transport.set_peers({unknown_member(): "peer.test:7001"})
    await spin_until(lambda: len(names.asked) == (2 if waits == "to connect again" else 1))
    if waits == "to ask again":
        await spin_until(lambda: first.transport.counters.unusable == 1)
    asked, unusable = len(names.asked), first.transport.counters.unusable
    (peer,) = first.transport._peers.values()
    await soon(first.transport.close())
    assert peer.route._timer is None or peer.route._timer.cancelled()
    assert open_descriptors() <= before
    assert {asyncio.current_task()} == asyncio.all_tasks()
    names.release()
    await spin_until(lambda: first.transport._resolver._running == 0)
    assert open_descriptors() <= before
    assert asked == len(names.asked)
    assert unusable == first.transport.counters.unusable


def test_lookup_that_outlasts_the_event_loop_ends_silently(names):
    names.hold("absent.test")

    async def ask():
        async with Members() as members:
            first = await members.open(look_up=names)
            first.transport.set_peers({unknown_member(): "absent.test:7001"})
            await spin_until(lambda: len(names.asked) == 1)

    asyncio.run(ask())
    (thread,) = names.threads
    assert thread.is_alive()
    assert thread.daemon, "a process that ends would wait for the resolver"
    names.close()
    assert not thread.is_alive()
