"""Authentication and admission of peers, over real sockets."""

import asyncio
import socket
from contextlib import ExitStack

import pytest
import zmq
from nacl.signing import SigningKey

from bitnexus.node.keys.identity import Identity, IdentityError
from bitnexus.node.peers.transport import MAX_PAYLOAD_BYTES
from bitnexus.node.peers.zap import ZapAuthenticator
from tests.node.transport_members import (
    CLUSTER,
    DEADLINE_S,
    NOWHERE,
    RawClient,
    only_message_is_from,
    soon,
)
from tests.support.waiting import spin_until


@pytest.fixture
def stranger():
    """Open a plain libzmq client."""
    client = RawClient()
    yield client
    client.close()


@pytest.mark.asyncio
async def test_unknown_key_is_refused_and_counted(members, stranger):
    first, second = await members.pair()
    stranger.use_curve(Identity.of(SigningKey.generate()), first.identity)
    stranger.connect(first.address)
    stranger.socket.send(CLUSTER + b"hello")
    await stranger.event(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
    await only_message_is_from(first, second)
    assert 1 == first.transport.counters.refused_keys


@pytest.mark.asyncio
@pytest.mark.parametrize("speaks_curve", [True, False])
async def test_client_without_the_server_key_is_refused(members, stranger, speaks_curve):
    """This holds for a member's key with a wrong server key, and for a client without CURVE."""
    first, second = await members.pair()
    if speaks_curve:
        stranger.use_curve(second.identity, Identity.of(SigningKey.generate()))
    stranger.connect(first.address)
    stranger.socket.send(CLUSTER + b"hello")
    await stranger.event(zmq.EVENT_DISCONNECTED)
    await only_message_is_from(first, second)
    await spin_until(lambda: first.transport.counters.refused_handshakes > 0)


@pytest.mark.asyncio
async def test_a_socket_of_another_kind_is_refused(members):
    """Only PUSH sockets are admitted, even with a member's key, because nothing is sent back."""
    first, second = await members.pair()
    dealer = RawClient(zmq.DEALER)
    dealer.use_curve(second.identity, first.identity)
    dealer.connect(first.address)
    await dealer.event(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, zmq.EVENT_DISCONNECTED)
    dealer.close()
    await only_message_is_from(first, second)


@pytest.mark.asyncio
async def test_member_cannot_impersonate_another_member(members, stranger):
    first, second = await members.pair()
    liar = Identity.of(SigningKey.generate())
    first.transport.set_peers({second.id: second.address, liar.public_key: NOWHERE})
    stranger.use_curve(liar, first.identity)
    stranger.connect(first.address)
    stranger.socket.send(CLUSTER + b"I am the other")
    assert (liar.public_key, b"I am the other") == await soon(first.inbox.get())
    await only_message_is_from(first, second)


@pytest.mark.asyncio
async def test_a_message_of_another_cluster_is_dropped(members):
    """This holds even if the two clusters accept each other's keys."""
    first, second = await members.pair()
    foreign = await members.open(cluster_id=bytes(32))
    first.meet(second, foreign)
    foreign.meet(first)
    assert first.id == await soon(foreign.ups.get())
    assert foreign.send(first, b"from elsewhere")
    await spin_until(lambda: first.transport.counters.wrong_cluster == 1)
    await only_message_is_from(first, second)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("frames", "counter"),
    [
        ([CLUSTER + b"x", b"y"], "malformed"),
        ([CLUSTER, b"x", b"", b"z"], "malformed"),
        ([b""], "wrong_cluster"),
        ([CLUSTER[:-1]], "wrong_cluster"),
        ([CLUSTER[1:] + b"hello"], "wrong_cluster"),
    ],
)
async def test_a_message_of_several_frames_or_no_cluster_is_dropped(
    members, stranger, frames, counter
):
    """The message is counted, and later messages are still read."""
    first, second = await members.pair()
    stranger.use_curve(second.identity, first.identity)
    stranger.connect(first.address)
    stranger.socket.send_multipart(frames)
    stranger.socket.send(CLUSTER + b"well-formed")
    assert (second.id, b"well-formed") == await soon(first.inbox.get())
    assert 1 == getattr(first.transport.counters, counter)


@pytest.mark.asyncio
async def test_an_oversize_frame_cuts_the_connection(members, stranger):
    """Even a member cannot make the receiver buffer more than the limit."""
    first, second = await members.pair()
    stranger.use_curve(second.identity, first.identity)
    stranger.connect(first.address)
    await stranger.event(zmq.EVENT_HANDSHAKE_SUCCEEDED)
    stranger.socket.send(CLUSTER + bytes(MAX_PAYLOAD_BYTES + 1))
    await stranger.event(zmq.EVENT_DISCONNECTED)
    await only_message_is_from(first, second)


@pytest.mark.asyncio
async def test_idle_connections_do_not_lock_out_a_member(members):
    """Hundreds of idle connections are open, and the transport soon closes them."""
    first, second = await members.open(), await members.open()
    host, port = first.address.split(":")
    with ExitStack() as flood:
        silent = [
            flood.enter_context(socket.create_connection((host, int(port)))) for _ in range(300)
        ]
        first.meet(second)
        second.meet(first)
        assert first.id == await soon(second.ups.get())
        await only_message_is_from(first, second)
        for connection in silent:
            connection.settimeout(DEADLINE_S)
            await asyncio.to_thread(_read_to_end, connection)
    await spin_until(lambda: first.transport.counters.refused_handshakes == len(silent))


def _read_to_end(connection):
    while connection.recv(1_024):
        pass


@pytest.mark.asyncio
async def test_messages_of_a_removed_peer_are_dropped(members):
    """Its connection may still be open."""
    first, second = await members.pair()
    third = await members.open()
    third.meet(first)
    first.meet(third)
    assert first.id == await soon(third.ups.get())
    assert second.send(first, b"am I still there?")
    await spin_until(lambda: first.transport.counters.refused_senders == 1)
    await only_message_is_from(first, third)
    assert not first.send(second, b"nor spoken to")
    assert 1 == first.transport.counters.dropped_unknown


@pytest.mark.asyncio
async def test_a_peer_without_a_key_is_refused(members):
    """A member id that is not a valid key changes nothing."""
    first, second = await members.pair()
    with pytest.raises(IdentityError, match="not an Ed25519 public key"):
        first.transport.set_peers({bytes(32): NOWHERE})
    await only_message_is_from(first, second)


@pytest.mark.parametrize(
    ("mechanism", "credentials"),
    [
        (b"NULL", []),
        (b"PLAIN", [b"name", b"word"]),
        (b"CURVE", []),
        (b"CURVE", [bytes(32)]),
        (b"GSSAPI", [b"x"]),
    ],
)
def test_the_gate_admits_by_curve_key_alone(mechanism, credentials):
    """Every ZAP reply also carries the id of its request."""
    gate = ZapAuthenticator()
    gate.admit_only([Identity.of(SigningKey.generate()).public_key])
    answer = gate.answer([b"1.0", b"7", b"", b"127.0.0.1", b"", mechanism, *credentials])
    assert (b"7", b"400", b"") == (answer.request_id, answer.status_code, answer.user_id)
