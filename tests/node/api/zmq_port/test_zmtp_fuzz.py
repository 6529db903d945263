"""Fuzzing of a ZMTP session, which must produce only messages and `ZmtpError`.

The input is random bytes, or a real client's bytes with cuts, changes, repeats and omissions. A
session never buffers more than its largest frame, and never returns a message that was not sent.
"""

import itertools
import os
from dataclasses import dataclass

from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.node.api.zmq_port.curve import KeyPair
from bitnexus.node.api.zmq_port.zmtp import Session, ZmtpError
from tests.node.curve_client import CurveClient, greeting

SERVER = KeyPair.of(b"s" * 32)
MAX_MESSAGE = 400
MAX_FRAME = 1_300
"""The largest frame that any state accepts is an INITIATE, including its header."""


@dataclass
class Feeder:
    """Feeds bytes to a session in pieces."""

    session: Session
    is_dropped: bool = False

    def feed(self, data, cuts):
        """Send bytes in pieces and return the resulting messages."""
        messages = []
        places = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
        for start, end in itertools.pairwise(places):
            try:
                messages += self.session.receive(data[start:end])
            except ZmtpError:
                self.is_dropped = True
            assert self.session.buffered_bytes <= MAX_FRAME
        return messages


def new_line():
    return Feeder(
        Session(SERVER, allows=lambda _: True, entropy=os.urandom, max_message_bytes=MAX_MESSAGE)
    )


portions = st.lists(st.integers(0, 2_000), max_size=8)
changes = st.lists(
    st.tuples(
        st.sampled_from(["flip", "cut", "insert", "repeat"]),
        st.integers(0, 3_000),
        st.binary(max_size=9),
    ),
    min_size=1,
    max_size=4,
)


def changed(data, steps):
    """Return the bytes with the damage applied."""
    for kind, place, more in steps:
        at = place % (len(data) + 1)
        match kind:
            case "flip":
                data = data[:at] + bytes(byte ^ 0x55 for byte in data[at : at + 1]) + data[at + 1 :]
            case "cut":
                data = data[:at] + data[at + 1 + len(more) :]
            case "insert":
                data = data[:at] + more + data[at:]
            case _:
                data = data[:at] + data[max(0, at - 60) :]
    return data


@settings(max_examples=300, deadline=None)
@given(data=st.binary(max_size=3_000), cuts=portions, prefix=st.sampled_from([b"", greeting()]))
def test_random_bytes_yield_no_message(data, cuts, prefix):
    """They also cause no unexpected exception, and are not buffered without bound."""
    line = new_line()
    assert [] == line.feed(prefix + data, cuts)


@settings(max_examples=200, deadline=None)
@given(steps=changes, cuts=portions, stage=st.integers(0, 2))
def test_damaged_stream_yields_only_messages_that_were_sent(steps, cuts, stage):
    """The damage may occur during or after the handshake."""
    line, client = new_line(), CurveClient(SERVER.public, transient=os.urandom(32))
    session = line.session
    session.take_output()
    sent = [b"one", b"two" * 50, b"three" * 70]
    stages = [
        lambda: greeting() + client.hello(),
        client.initiate,
        lambda: b"".join(client.message(one) for one in sent),
    ]
    for number, make in enumerate(stages):
        data = make()
        messages = line.feed(changed(data, steps) if number == stage else data, cuts)
        if number == 2:
            assert messages == sent[: len(messages)]
            assert stage == 2 or messages == sent
        output = session.take_output()
        if line.is_dropped or not output:
            return  # the client would wait for a response forever
        if number == 0:
            client.take_welcome(output)


@settings(max_examples=40, deadline=None)
@given(contents=st.lists(st.binary(max_size=MAX_MESSAGE), max_size=6), cuts=portions)
def test_messages_arrive_however_the_stream_is_split(contents, cuts):
    line, client = new_line(), CurveClient(SERVER.public)
    line.session.take_output()
    line.feed(greeting() + client.hello(), cuts)
    client.take_welcome(line.session.take_output())
    line.feed(client.initiate(), cuts)
    assert contents == line.feed(b"".join(client.message(one) for one in contents), cuts)
    assert 0 == line.session.buffered_bytes
