"""The client port serves an ordinary libzmq DEALER with CURVE.

The node is in memory. The sockets, libzmq and its threads are real.
"""

import asyncio
from contextlib import contextmanager

import pytest
import zmq
import zmq.asyncio
from zmq.utils.monitor import parse_monitor_message

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.protocol.client_keys import parse_key
from bitnexus.node.protocol.input.uuid7 import new_transaction_id
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.node.protocol.port_messages import (
    LookUp,
    NotFoundResult,
    Submit,
    decode_answers,
    encode_requests,
)
from tests.node.port_stage import DEADLINE_S, PortStage, port_stage

pytestmark = pytest.mark.asyncio
PUBLIC, SECRET = zmq.curve_keypair()


@contextmanager
def dealer(stage, *, curve=True, **options):
    """Connect a DEALER with valid keys, and destroy its context at the end."""
    context = zmq.asyncio.Context()
    socket = context.socket(zmq.DEALER)
    socket.setsockopt(zmq.LINGER, 0)
    if curve:
        socket.curve_serverkey = stage.identity.curve_public_z85
        socket.curve_publickey, socket.curve_secretkey = PUBLIC, SECRET
    for name, value in options.items():
        socket.setsockopt(getattr(zmq, name), value)
    try:
        yield socket
    finally:
        socket.close()
        context.term()


def new_raw(user_id="alice"):
    """Return a transaction's canonical bytes."""
    return encode_transaction(
        transaction_id=new_transaction_id(), user_id=user_id, kind="deposit", payload={"amount": 1}
    )


async def event_of(socket, wanted):
    """Wait for a socket event and return its value."""
    monitor = socket.get_monitor_socket()
    try:
        while True:
            parts = await asyncio.wait_for(monitor.recv_multipart(), DEADLINE_S)
            event = parse_monitor_message(parts)
            if event["event"] == wanted:
                return int(event["value"])
    finally:
        socket.disable_monitor()
        monitor.close(linger=0)


async def test_an_ordinary_dealer_records_and_looks_up(stage):
    with dealer(stage) as socket:
        socket.connect(stage.endpoint)
        raws = [new_raw() for _ in range(3)]
        requests = [
            Submit(1, Wait.COMMITTED, 1_000, (raws[0],)),
            Submit(2, Wait.COMMITTED, 1_000, (raws[1], raws[2])),
            LookUp(3, bytes(16), is_linearizable=True, timeout_ms=1_000),
        ]
        await socket.send(encode_requests(requests))
        answers = {}
        while len(answers) < len(requests):
            message = await asyncio.wait_for(socket.recv(), DEADLINE_S)
            answers |= {one.number: one.outcomes for one in decode_answers(message)}
    assert (NotFoundResult(),) == answers[3]
    for raw, outcome in zip(raws, (*answers[1], *answers[2]), strict=True):
        block = stage.node.blocks[outcome.index]
        assert (raw, block.hash) == (block.transactions[outcome.position], outcome.block_hash)


@pytest.mark.parametrize("size", [1, 222, 223, 60_000])
async def test_short_and_long_frames_pass_in_both_directions(stage, size):
    count = 1 if size > 1 else 300
    raws = tuple(
        encode_transaction(
            transaction_id=new_transaction_id(), user_id="u", kind="k", payload="x" * size
        )
        for _ in range(count)
    )
    with dealer(stage) as socket:
        socket.connect(stage.endpoint)
        await socket.send(encode_requests([Submit(7, Wait.COMMITTED, 1_000, raws)]))
        message = await asyncio.wait_for(socket.recv(), DEADLINE_S)
    (answer,) = decode_answers(message)
    assert (7, count) == (answer.number, len(answer.outcomes))


async def test_wrong_server_key_fails_the_handshake(stage):
    """The client gets no information, and the port counts the failure."""
    with dealer(stage) as socket:
        socket.curve_serverkey = zmq.curve_keypair()[0]
        failed = asyncio.create_task(event_of(socket, zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL))
        await asyncio.sleep(0)
        socket.connect(stage.endpoint)
        await failed
    assert stage.port.dropped["handshake"] > 0


async def test_unauthorized_key_gets_a_zap_error_and_an_authorized_key_is_served():
    async with port_stage(client_keys=[parse_key(PUBLIC.decode())]) as stage:
        with dealer(stage) as socket:
            socket.curve_publickey, socket.curve_secretkey = zmq.curve_keypair()
            refused = asyncio.create_task(event_of(socket, zmq.EVENT_HANDSHAKE_FAILED_AUTH))
            await asyncio.sleep(0)
            socket.connect(stage.endpoint)
            assert 400 == await refused
        assert stage.port.dropped["key"] > 0
        await test_an_ordinary_dealer_records_and_looks_up(stage)


@pytest.mark.parametrize("plain", [False, True])
async def test_client_without_curve_is_refused(stage, plain):
    """The greetings do not match, and either side may disconnect first."""
    with dealer(stage, curve=False) as socket:
        if plain:
            socket.plain_username, socket.plain_password = b"u", b"p"
        ended = asyncio.create_task(event_of(socket, zmq.EVENT_DISCONNECTED))
        await asyncio.sleep(0)
        socket.connect(stage.endpoint)
        await socket.send(b"unheard")
        await ended
    assert 0 < stage.port.metrics["client_connections_accepted_total"]
    assert 0 == stage.port.metrics["client_requests_total"]


@pytest.mark.parametrize("immediate", [False, True])
@pytest.mark.parametrize("kind", [zmq.REQ, zmq.ROUTER])
async def test_wrong_socket_type_gets_an_error_message(kind, immediate):
    """A REQ socket gets it as its first reply, and a ROUTER immediately.

    The connection must stay open for a while, because with IMMEDIATE libzmq discards unread
    messages on disconnect.
    """
    context = zmq.asyncio.Context()
    socket = context.socket(kind)
    socket.immediate = immediate
    async with port_stage(limits=PortStage.limits(handshake_s=DEADLINE_S)) as stage:
        socket.curve_serverkey = stage.identity.curve_public_z85
        socket.curve_publickey, socket.curve_secretkey = PUBLIC, SECRET
        socket.connect(stage.endpoint)
        if kind == zmq.REQ:
            await socket.send(b"anything")
        try:
            *_, message = await asyncio.wait_for(socket.recv_multipart(), DEADLINE_S)
        finally:
            socket.close(linger=0)
            context.term()
        assert stage.port.dropped["metadata"] > 0
    ((outcome,),) = [answer.outcomes for answer in decode_answers(message)]
    assert "the client port requires a ZeroMQ DEALER socket" == outcome.detail


async def test_the_pings_of_libzmq_are_answered(stage):
    """Without a PONG, libzmq would close the connection within 20 ms."""
    with dealer(stage, HEARTBEAT_IVL=10, HEARTBEAT_TIMEOUT=2_000, HEARTBEAT_TTL=5_000) as socket:
        socket.connect(stage.endpoint)
        for number in range(20):
            lookup = LookUp(number, bytes(16), is_linearizable=True, timeout_ms=1_000)
            await socket.send(encode_requests([lookup]))
            await asyncio.wait_for(socket.recv(), DEADLINE_S)
            await stage.heard_frames(number)
    assert 1 == stage.port.metrics["client_connections_accepted_total"]


async def test_libzmq_answers_our_pings():
    """An idle client stays connected for many times the idle timeout."""
    limits = PortStage.limits(ping_after_s=0.02, silent_s=0.3, unpinged_silent_s=0.3, tick_s=0.01)
    async with port_stage(limits=limits) as stage:
        with dealer(stage) as socket:
            socket.connect(stage.endpoint)
            lookup = LookUp(1, bytes(16), is_linearizable=True, timeout_ms=1_000)
            await socket.send(encode_requests([lookup]))
            await asyncio.wait_for(socket.recv(), DEADLINE_S)
            await stage.pongs(30)
            assert 0 == stage.port.dropped["silent"]
            assert 1 == stage.port.metrics["client_connections"]


async def test_multipart_message_is_refused_at_its_first_part(stage):
    with dealer(stage) as socket:
        ended = asyncio.create_task(event_of(socket, zmq.EVENT_DISCONNECTED))
        await asyncio.sleep(0)
        socket.connect(stage.endpoint)
        await socket.send_multipart([b"one", b"two"])
        await ended
    assert 1 == stage.port.dropped["multipart"]
