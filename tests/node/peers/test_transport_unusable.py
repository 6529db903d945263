"""A local failure to connect to a peer does not stop the node."""

import errno
from functools import partial

import pytest
import zmq
from structlog.testing import capture_logs

from bitnexus.node.system.aio.zmq_loop import SocketHub
from tests.node.transport_members import NOWHERE, Member, only_message_is_from, soon, unknown_member
from tests.support.waiting import spin_until

ODD_ADDRESSES = [
    "",
    "nonsense",
    ":7001",
    "peer:",
    "peer:x",
    "peer:65536",
    "peer:" + "9" * 5_000,
    "127.0.0.1:0",
    "[fe80::1%nowhere]:7001",
    "a..b:7001",
    f"{'x' * 64}:7001",
    "nu\0l:7001",
]


def scarce_sockets(monkeypatch, *kinds):
    """Fail these sockets in order, as if descriptors ran out, and return the pending failures."""
    opened = SocketHub.socket
    left = list(kinds)

    def scarce(hub, kind):
        if left and kind == left[0]:
            left.pop(0)
            raise zmq.ZMQError(errno.EMFILE)
        return opened(hub, kind)

    monkeypatch.setattr(SocketHub, "socket", scarce)
    return left


@pytest.mark.asyncio
@pytest.mark.parametrize("address", ODD_ADDRESSES)
async def test_unusable_address_does_not_stop_a_running_member(members, address):
    """The peer is listed with the cause, and the other peers are reached."""
    first, second = await members.open(), await members.open()
    odd = unknown_member()
    second.meet(first)
    first.transport.set_peers({odd: address, second.id: second.address})
    assert second.id == await soon(first.ups.get())
    await only_message_is_from(second, first)
    await spin_until(lambda: odd in first.transport.unusable)
    assert [odd] == list(first.transport.unusable)
    assert first.transport.unusable[odd].startswith(f"cannot connect to peer {address}: ")
    assert first.transport.counters.unusable > 0
    assert not first.send(Member(), b"to no peer")


@pytest.mark.asyncio
@pytest.mark.parametrize("address", ODD_ADDRESSES)
async def test_unusable_address_does_not_prevent_a_start(members, address):
    second = await members.open()
    first, odd = Member(), unknown_member()
    first.transport.set_peers({odd: address, second.id: second.address})
    await first.transport.start()
    members.push_async_callback(first.transport.close)
    members.callback(first.nothing_failed)
    second.meet(first)
    assert second.id == await soon(first.ups.get())
    await spin_until(lambda: [odd] == list(first.transport.unusable))


@pytest.mark.asyncio
@pytest.mark.parametrize("kinds", [[zmq.PUSH] * 6, [zmq.PAIR] * 4, [zmq.PUSH, zmq.PAIR, zmq.PAIR]])
async def test_lack_of_descriptors_postpones_a_new_peer(members, monkeypatch, kinds):
    """The alarm lasts only until a retry opens the link."""
    first, second = await members.open(), await members.open()
    second.meet(first)
    left = scarce_sockets(monkeypatch, *kinds)
    with capture_logs() as logs:
        first.meet(second)
        cause = f"cannot connect to peer {second.address}: Too many open files"
        assert {second.id: cause} == first.transport.unusable
        assert second.id == await soon(first.ups.get())
    assert [] == left
    assert {} == first.transport.unusable
    assert len(kinds) == first.transport.counters.unusable
    assert [("peer_unusable", second.address, "Too many open files")] == [
        (log["event"], log["address"], log["cause"]) for log in logs
    ]


@pytest.mark.asyncio
async def test_peer_that_is_merely_down_raises_no_alarm(members, monkeypatch):
    first, down = await members.open(), unknown_member()
    scarce_sockets(monkeypatch, zmq.PUSH, zmq.PUSH)
    first.transport.set_peers({down: NOWHERE})
    assert [down] == list(first.transport.unusable)
    await spin_until(lambda: not first.transport.unusable)
    assert not first.transport.connected


@pytest.mark.asyncio
async def test_lack_of_descriptors_for_peers_does_not_prevent_a_start(members, monkeypatch):
    """A start needs only the transport's own sockets."""
    second = await members.open()
    first = Member()
    first.meet(second)
    scarce_sockets(monkeypatch, zmq.PUSH, zmq.PUSH)
    await first.transport.start()
    members.push_async_callback(first.transport.close)
    second.meet(first)
    assert second.id == await soon(first.ups.get())


@pytest.mark.asyncio
async def test_a_peer_that_turns_unusable_again_is_logged_again(members, monkeypatch):
    first, second = await members.pair()
    with capture_logs() as logs:
        for _ in range(2):
            left = scarce_sockets(monkeypatch, zmq.PUSH, zmq.PUSH)
            address = second.address
            await second.transport.close()
            await spin_until(partial(list.__eq__, left, []))
            second = await members.open(identity=second.identity, bind=address)
            second.meet(first)
            assert second.id == await soon(first.ups.get())
    assert ["peer_unusable"] * 2 == [log["event"] for log in logs]
