"""The server side of ZMTP and CurveZMQ without I/O: RFC conformance and each protocol error."""

from hashlib import sha256

import pytest
from nacl.bindings import crypto_box, crypto_scalarmult_base

from bitnexus.node.api.zmq_port.curve import KeyPair
from bitnexus.node.api.zmq_port.zmtp import (
    GREETING,
    MAX_METADATA_BYTES,
    Session,
    ZmtpError,
    ZmtpViolation,
)
from tests.node.curve_client import (
    COMMAND,
    DEALER,
    LONG,
    MORE,
    CurveClient,
    frame,
    frames,
    greeting,
)

SERVER = KeyPair.of(b"s" * 32)
MAX_MESSAGE = 5_000


class CountedEntropy:
    """A deterministic source of random-looking bytes."""

    def __init__(self):
        self.count = 0

    def __call__(self, size):
        self.count += 1
        return sha256(b"%d" % self.count).digest()[:size]


def new_session(allowed=None):
    """Return a session with a known key that admits every client, or only one."""
    return Session(
        SERVER,
        allows=lambda key: allowed is None or key == allowed,
        entropy=CountedEntropy(),
        max_message_bytes=MAX_MESSAGE,
    )


def opened(minor=1):
    """Return a session and its client after the handshake, with their output consumed."""
    session, client = new_session(), CurveClient(SERVER.public)
    assert GREETING == session.take_output()
    assert [] == session.receive(greeting(minor=minor) + client.hello())
    client.take_welcome(session.take_output())
    assert [] == session.receive(client.initiate())
    client.take_ready(session.take_output())
    return session, client


def fault_of(session, data):
    """Return the error that the bytes cause, and check that the session is unusable afterwards."""
    with pytest.raises(ZmtpError) as caught:
        session.receive(data)
    assert not session.is_open
    assert [] == session.receive(data)
    return caught.value.fault


# The handshake


def test_the_greeting_is_that_of_a_server_of_zmtp_3_1_under_curve():
    """RFC 37: signature, version, mechanism, as-server, filler."""
    mechanism = b"CURVE" + bytes(15)
    expected = b"\xff\0\0\0\0\0\0\0\0\x7f" + b"\x03\x01" + mechanism + b"\x01" + bytes(31)
    assert expected == new_session().take_output()


def test_a_handshake_ends_with_ready_and_the_client_s_key():
    """RFC 26: HELLO, WELCOME, INITIATE, READY, with the server's socket type ROUTER."""
    session, client = new_session(), CurveClient(SERVER.public)
    session.take_output()
    session.receive(greeting())
    assert b"" == session.take_output()
    session.receive(client.hello())
    client.take_welcome(session.take_output())
    assert not session.is_open
    session.receive(client.initiate(b"\x08Identity\0\0\0\x01x" + DEALER + b"\x03X-a\0\0\0\0"))
    assert b"\x0bSocket-Type\0\0\0\x06ROUTER" == client.take_ready(session.take_output())
    assert session.is_open
    assert client.public_key == session.client_key


def test_the_handshake_s_bytes_are_golden():
    """The same keys and entropy must always produce the same bytes."""
    session, client = new_session(), CurveClient(SERVER.public)
    sent = [session.take_output()]
    session.receive(greeting() + client.hello())
    sent.append(session.take_output())
    client.take_welcome(sent[-1])
    session.receive(client.initiate())
    sent.append(session.take_output())
    session.queue(b"answer")
    sent.append(session.take_output())
    assert [
        (64, "a808ea8b2a3ddfa0"),
        (170, "1d92403d1f48fd92"),
        (54, "2737c67389c3f6a0"),
        (41, "942d861d22510c06"),
    ] == [(len(one), sha256(one).hexdigest()[:16]) for one in sent]


@pytest.mark.parametrize("size", [1, 2, 3, 7, 63, 64, 65, 100])
def test_any_split_of_the_stream_gives_the_same_messages(size):
    session, client = new_session(), CurveClient(SERVER.public)
    session.take_output()

    def feed(data):
        parts = [data[start : start + size] for start in range(0, len(data), size)]
        return [message for part in parts for message in session.receive(part)]

    feed(greeting() + client.hello())
    client.take_welcome(session.take_output())
    feed(client.initiate())
    client.take_ready(session.take_output())
    messages = [b"", b"a", b"b" * 300, b"c" * MAX_MESSAGE]
    assert messages == feed(b"".join(client.message(one) for one in messages))
    assert (0, 0) == (session.buffered_bytes, session.expected_bytes)


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        (b"G", ZmtpViolation.GREETING),
        (b"GET / HTTP/1.1\r\n", ZmtpViolation.GREETING),
        (b"\xff" + bytes(9), ZmtpViolation.GREETING),
        (b"\xff" + bytes(8) + b"\x7f\x01", ZmtpViolation.GREETING),
        (greeting(major=2), ZmtpViolation.GREETING),
        (greeting(mechanism=b"NULL"), ZmtpViolation.MECHANISM),
        (greeting(mechanism=b"PLAIN"), ZmtpViolation.MECHANISM),
        (greeting(mechanism=b"CURVEX"), ZmtpViolation.MECHANISM),
        (greeting() + b"\x04\x05HELLO", ZmtpViolation.HANDSHAKE),
        (greeting() + b"\x04\xc9", ZmtpViolation.TOO_LARGE),
        (greeting() + frame(bytes(200)), ZmtpViolation.FRAME),
        (greeting() + frame(bytes(200), COMMAND), ZmtpViolation.HANDSHAKE),
        (greeting() + b"\x08\x00", ZmtpViolation.FRAME),
        (greeting() + b"\x05\x00", ZmtpViolation.FRAME),
        (greeting() + b"\x80\x00", ZmtpViolation.FRAME),
        (greeting() + b"\x01\x00", ZmtpViolation.MULTIPART),
        (greeting() + b"\x06" + (201).to_bytes(8, "big"), ZmtpViolation.TOO_LARGE),
        (greeting() + b"\x06" + b"\xff" * 8, ZmtpViolation.TOO_LARGE),
    ],
)
def test_invalid_greeting_or_hello_is_dropped(data, fault):
    """The session fails at the first wrong byte, before it stores anything for the client."""
    assert fault == fault_of(new_session(), data)


@pytest.mark.parametrize(
    ("major", "minor", "speaks_ping"), [(3, 0, False), (3, 1, True), (4, 0, True)]
)
def test_later_versions_are_accepted(major, minor, speaks_ping):
    """RFC 23 §3.2: a peer with a higher version downgrades, and ZMTP 3.0 has no PING."""
    session = new_session()
    session.receive(greeting(major=major, minor=minor))
    assert speaks_ping == session.speaks_ping


def test_client_with_a_wrong_server_key_is_dropped_without_a_response():
    session, client = new_session(), CurveClient(crypto_scalarmult_base(b"x" * 32))
    session.take_output()
    assert ZmtpViolation.HANDSHAKE == fault_of(session, greeting() + client.hello())
    assert b"" == session.take_output()


def test_a_public_key_of_small_order_is_dropped():
    """The error from libsodium must not escape as another exception type."""
    hello = b"\x05HELLO\x01\x00" + bytes(72) + bytes(32) + bytes(7) + b"\x01" + bytes(80)
    assert ZmtpViolation.HANDSHAKE == fault_of(new_session(), greeting() + frame(hello, COMMAND))


def test_a_hello_of_another_version_of_curve_is_dropped():
    """CurveZMQ 1.0 is the only version."""
    hello = CurveClient(SERVER.public).hello().replace(b"HELLO\x01\x00", b"HELLO\x02\x00")
    assert ZmtpViolation.HANDSHAKE == fault_of(new_session(), greeting() + hello)


def test_a_hello_whose_box_holds_something_else_is_dropped():
    """RFC 26 requires 64 zero bytes."""
    nonce = b"CurveZMQHELLO---" + (1).to_bytes(8, "big")
    box = crypto_box(b"x" * 64, nonce, SERVER.public, b"t" * 32)
    client = CurveClient(SERVER.public, faults={"hello box": box})
    assert ZmtpViolation.HANDSHAKE == fault_of(new_session(), greeting() + client.hello())


def welcomed(faults, allowed=None):
    """Return a session that awaits an INITIATE, and a client that will send an invalid one."""
    session, client = new_session(allowed), CurveClient(SERVER.public, faults=faults)
    session.take_output()
    session.receive(greeting() + client.hello())
    client.take_welcome(session.take_output())
    return session, client


@pytest.mark.parametrize(
    "faults",
    [
        {"cookie": bytes(96)},
        {"client key": crypto_scalarmult_base(b"y" * 32)},
        {"client key": bytes(32)},
        {"vouch": bytes(64)},
        {"vouch": crypto_scalarmult_base(b"t" * 32) + crypto_scalarmult_base(b"x" * 32)},
        {"vouch": crypto_scalarmult_base(b"y" * 32) + SERVER.public},
    ],
    ids=[
        "cookie",
        "another's key",
        "no key",
        "no vouch",
        "for another server",
        "another transient",
    ],
)
def test_initiate_with_an_invalid_vouch_is_dropped(faults):
    """The client must prove that it owns its key, for this connection and this server."""
    session, client = welcomed(faults)
    assert ZmtpViolation.HANDSHAKE == fault_of(session, client.initiate())
    assert b"" == session.take_output()


def test_a_cookie_of_another_connection_is_dropped():
    """Each connection has its own cookie key, so a recorded handshake cannot be replayed."""
    _, recorded = welcomed({})
    session = Session(
        SERVER, allows=lambda _: True, entropy=lambda size: b"z" * size, max_message_bytes=100
    )
    session.receive(greeting() + CurveClient(SERVER.public).hello())
    assert ZmtpViolation.HANDSHAKE == fault_of(session, recorded.initiate())


def test_an_initiate_with_the_hello_s_nonce_is_dropped():
    """Nonces must increase from the first command on."""
    session, client = welcomed({})
    client.nonce = 0
    assert ZmtpViolation.REPLAYED == fault_of(session, client.initiate())


def test_an_initiate_with_too_much_metadata_is_dropped_by_its_header():
    session, client = welcomed({})
    large = client.initiate(bytes(MAX_METADATA_BYTES + 1))
    assert ZmtpViolation.TOO_LARGE == fault_of(session, large[:9])


@pytest.mark.parametrize(
    "metadata",
    [
        b"",
        b"\x0bSocket-Type\0\0\0\x06ROUTER",
        b"\x0bSocket-Type\0\0\0\x07DEALER",
        b"\x0bSocket-Type\xff\xff\xff\xffDEALER",
        b"\x0bSocket-Type",
        b"\x0bSocket",
        b"\0\0\0\0\0",
        DEALER + b"\x01",
    ],
)
def test_client_must_be_a_dealer(metadata):
    """A truncated socket-type property is refused too."""
    session, client = welcomed({})
    assert ZmtpViolation.METADATA == fault_of(session, client.initiate(metadata))


def test_property_names_are_case_insensitive():
    """RFC 23 requires this."""
    session, client = welcomed({})
    session.receive(client.initiate(DEALER.upper()))
    assert session.is_open


def test_unauthorized_key_gets_an_error_command():
    """RFC 26: ERROR carries a reason, here the ZAP status 400, which libzmq reports."""
    session, client = welcomed({}, allowed=crypto_scalarmult_base(b"y" * 32))
    assert ZmtpViolation.KEY == fault_of(session, client.initiate())
    assert [(COMMAND, b"\x05ERROR\x03400")] == frames(session.take_output())
    session, client = welcomed({}, allowed=client.public_key)
    session.receive(client.initiate())
    assert session.is_open


# Messages


def test_messages_travel_both_ways_under_ascending_nonces():
    """RFC 26 sets the command flag on a MESSAGE and libzmq does not, so both are accepted."""
    session, client = opened()
    data = client.message(b"one") + client.message(b"two", flags=COMMAND)
    assert [b"one", b"two"] == session.receive(data)
    session.queue(b"x" * 300)
    session.queue(b"y")
    output = session.take_output()
    assert [(0, b"x" * 300), (0, b"y")] == client.opened(output)
    assert [2, 3] == [int.from_bytes(body[8:16], "big") for _, body in frames(output)]


def test_short_message_in_a_long_frame_is_accepted():
    """RFC 23 recommends the short form but does not forbid the long form."""
    session, client = opened()
    assert [b"a"] == session.receive(client.message(b"a", flags=LONG))


def test_messages_in_another_order_are_dropped():
    """Nonces must increase strictly."""
    session, client = opened()
    first, second = client.message(b"1"), client.message(b"2")
    session.receive(second)
    assert ZmtpViolation.REPLAYED == fault_of(session, first)


def test_every_flipped_bit_of_a_message_is_detected():
    _, client = opened()
    length = len(client.message(b"abc"))
    for place in range(2, length):
        session, client = opened()
        message = bytearray(client.message(b"abc"))
        message[place] ^= 0x10
        assert fault_of(session, bytes(message)) in {ZmtpViolation.FORGED, ZmtpViolation.REPLAYED}


@pytest.mark.parametrize("body", [b"", b"\x07MESSAGE", b"\x07MESSAGE" + bytes(24), bytes(40)])
def test_frame_too_short_for_a_message_is_dropped(body):
    """A frame that is not a MESSAGE is dropped too."""
    session, _ = opened()
    assert ZmtpViolation.FORGED == fault_of(session, frame(body))


@pytest.mark.parametrize(
    ("inner", "fault"),
    [(1, ZmtpViolation.MULTIPART), (3, ZmtpViolation.FRAME), (4, ZmtpViolation.FRAME)],
)
def test_multipart_message_is_dropped_at_its_first_part(inner, fault):
    session, client = opened()
    assert fault == fault_of(session, client.message(b"part", inner=inner))


def test_parts_announced_outside_the_box_are_dropped_too():
    """The frame's own MORE flag is enough, before its body arrives."""
    session, client = opened()
    assert ZmtpViolation.MULTIPART == fault_of(session, client.message(b"part", flags=MORE)[:2])


def test_a_message_beyond_the_limit_is_dropped_by_its_header():
    """No byte of the message is buffered, and the largest legal message is accepted."""
    session, client = opened()
    assert [bytes(MAX_MESSAGE)] == session.receive(client.message(bytes(MAX_MESSAGE)))
    assert ZmtpViolation.TOO_LARGE == fault_of(session, client.message(bytes(MAX_MESSAGE + 1))[:9])


# PING and PONG


def test_a_ping_is_answered_with_its_context():
    """RFC 37: a PONG echoes up to 16 bytes of context, and the TTL is in tenths of a second."""
    session, client = opened()
    context = b"0123456789abcdef"
    assert [] == session.receive(client.message(b"\x04PING\x00\x19" + context, inner=2))
    assert [(2, b"\x04PONG" + context)] == client.opened(session.take_output())
    assert 2.5 == session.ttl_s
    session.receive(client.message(b"\x04PING\x00\x00", inner=2))
    assert session.ttl_s is None


def test_server_ping_has_no_ttl():
    """With a TTL, libzmq would close the connection when it expires."""
    session, client = opened()
    session.queue_ping()
    assert [(2, b"\x04PING\x00\x00")] == client.opened(session.take_output())
    assert [] == session.receive(client.message(b"\x04PONG", inner=2))
    assert b"" == session.take_output()


@pytest.mark.parametrize(
    "command",
    [
        b"",
        b"\x04PING",
        b"\x04PING\0",
        b"\x04PING\0\0" + bytes(17),
        b"\x04PONG" + bytes(17),
        b"\x09SUBSCRIBEx",
    ],
)
def test_any_other_command_is_dropped(command):
    """A DEALER has no other commands, and a PING's context has at most 16 bytes."""
    session, client = opened()
    assert ZmtpViolation.FRAME == fault_of(session, client.message(command, inner=2))


def test_dropped_connection_releases_its_buffer():
    session, client = opened()
    session.receive(client.message(bytes(3_000))[:2_000])
    assert (2_000, 3_042) == (session.buffered_bytes, session.expected_bytes)
    assert ZmtpViolation.FORGED == fault_of(session, bytes(5_000))
    assert 0 == session.buffered_bytes
