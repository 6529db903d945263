"""Who gets a message through the peer transport, over real sockets, and who does not."""

import asyncio
import socket
from contextlib import ExitStack

import pytest
import zmq
from nacl.signing import SigningKey

from bitnexus.node.identity import Identity, IdentityError
from bitnexus.node.peers.transport import MAX_PAYLOAD_BYTES
from bitnexus.node.peers.zap import ZapAuthenticator
from tests.node.transport_members import (
    CLUSTER,
    DEADLINE_S,
    NOWHERE,
    RawClient,
    only_message_is_from,
    soon,
    until,
)


@pytest.fixture
def stranger():
    """A client that is not ours."""
    client = RawClient()
    yield client
    client.close()


@pytest.mark.asyncio
async def test_an_unknown_key_is_refused(members, stranger):
    """A valid CURVE client whose key is no member's gets nothing through, and is counted."""
    first, second = await members.pair()
    stranger.use_curve(Identity.of(SigningKey.generate()), first.identity)
    stranger.connect(first.address)
    stranger.socket.send(CLUSTER + b"hello")
    await stranger.event(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
    await only_message_is_from(first, second)
    assert 1 == first.transport.counters.refused_keys


@pytest.mark.asyncio
@pytest.mark.parametrize("speaks_curve", [True, False])
async def test_a_client_that_knows_no_key_of_the_server_is_refused(members, stranger, speaks_curve):
    """Even a member's key opens nothing where the server is another; nor does a plain client."""
    first, second = await members.pair()
    if speaks_curve:
        stranger.use_curve(second.identity, Identity.of(SigningKey.generate()))
    stranger.connect(first.address)
    stranger.socket.send(CLUSTER + b"hello")
    await stranger.event(zmq.EVENT_DISCONNECTED)
    await only_message_is_from(first, second)
    await until(lambda: first.transport.counters.refused_handshakes > 0)


@pytest.mark.asyncio
async def test_a_socket_of_another_kind_is_refused(members):
    """Only what pushes is let in, even under a member's key: nothing is ever sent back."""
    first, second = await members.pair()
    dealer = RawClient(zmq.DEALER)
    dealer.use_curve(second.identity, first.identity)
    dealer.connect(first.address)
    await dealer.event(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, zmq.EVENT_DISCONNECTED)
    dealer.close()
    await only_message_is_from(first, second)


@pytest.mark.asyncio
async def test_a_member_cannot_speak_as_another(members, stranger):
    """A member that claims to be another is heard as itself."""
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
    """Members of two clusters never talk, even with each other's keys."""
    first, second = await members.pair()
    foreign = await members.open(cluster_id=bytes(32))
    first.meet(second, foreign)
    foreign.meet(first)
    assert first.id == await soon(foreign.ups.get())
    assert foreign.send(first, b"from elsewhere")
    await until(lambda: first.transport.counters.wrong_cluster == 1)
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
    """It is counted, and what follows is read."""
    first, second = await members.pair()
    stranger.use_curve(second.identity, first.identity)
    stranger.connect(first.address)
    stranger.socket.send_multipart(frames)
    stranger.socket.send(CLUSTER + b"well-formed")
    assert (second.id, b"well-formed") == await soon(first.inbox.get())
    assert 1 == getattr(first.transport.counters, counter)


@pytest.mark.asyncio
async def test_an_oversize_frame_cuts_the_connection(members, stranger):
    """Not even a member can make us hold more than the limit."""
    first, second = await members.pair()
    stranger.use_curve(second.identity, first.identity)
    stranger.connect(first.address)
    await stranger.event(zmq.EVENT_HANDSHAKE_SUCCEEDED)
    stranger.socket.send(CLUSTER + bytes(MAX_PAYLOAD_BYTES + 1))
    await stranger.event(zmq.EVENT_DISCONNECTED)
    await only_message_is_from(first, second)


@pytest.mark.asyncio
async def test_silent_connections_keep_no_member_out(members):
    """Hundreds of connections that say nothing do not hinder a member, and are cut off soon."""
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
    await until(lambda: first.transport.counters.refused_handshakes == len(silent))


def _read_to_end(connection):
    while connection.recv(1_024):
        pass


@pytest.mark.asyncio
async def test_a_former_peer_is_not_heard(members):
    """A removed member's connection may still be open, but nothing comes through it."""
    first, second = await members.pair()
    third = await members.open()
    third.meet(first)
    first.meet(third)
    assert first.id == await soon(third.ups.get())
    assert second.send(first, b"am I still there?")
    await until(lambda: first.transport.counters.refused_senders == 1)
    await only_message_is_from(first, third)
    assert not first.send(second, b"nor spoken to")
    assert 1 == first.transport.counters.dropped_unknown


@pytest.mark.asyncio
async def test_a_peer_without_a_key_is_refused(members):
    """A member id that is no key changes nothing."""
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
    """Nothing but a member's CURVE key opens the gate, and every answer names its request."""
    gate = ZapAuthenticator()
    gate.admit_only([Identity.of(SigningKey.generate()).public_key])
    answer = gate.answer([b"1.0", b"7", b"", b"127.0.0.1", b"", mechanism, *credentials])
    assert (b"7", b"400", b"") == (answer.request_id, answer.status_code, answer.user_id)
