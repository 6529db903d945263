"""ZeroMQ sockets on the event loop: bounded drains, error reporting and monitors, over inproc."""

import asyncio

import pytest
import pytest_asyncio
import zmq

from bitnexus.node.system.aio.failure_guard import FailureGuard
from bitnexus.node.system.aio.zmq_loop import Monitor, Reader, SocketHub
from tests.node.transport_members import open_descriptors, turn
from tests.support.waiting import spin_until


class Pipe:
    """Two connected sockets, and a reader on one of them."""

    def __init__(self):
        self.failures = []
        self.guard = FailureGuard(self.failures.append)
        self.hub = SocketHub(asyncio.get_running_loop(), self.guard)
        self.sender, self.receiver = self.hub.socket(zmq.PAIR), self.hub.socket(zmq.PAIR)
        for end in (self.sender, self.receiver):
            end.set_hwm(10_000)
        self.receiver.bind("inproc://pipe")
        self.sender.connect("inproc://pipe")
        self.heard = []

    def send(self, *messages):
        """Queue messages, which are all readable when this returns."""
        for message in messages:
            self.sender.send(message, zmq.DONTWAIT)

    def read(self, on_message):
        """Attach a reader to the receiving socket."""

        def read_one():
            try:
                message = self.receiver.recv(zmq.DONTWAIT)
            except zmq.Again:
                return False
            self.heard.append(message)
            on_message(message)
            return True

        return Reader(self.hub, self.receiver, read_one)

    def close(self):
        self.sender.close()
        self.receiver.close()
        self.hub.context.term()


@pytest_asyncio.fixture
async def pipe():
    opened = Pipe()
    yield opened
    opened.close()


def ignore(_message):
    """Discard a message."""


@pytest.mark.asyncio
@pytest.mark.parametrize("count", [1, 255, 256, 257, 5_000])
async def test_messages_queued_before_the_reader_starts_are_read(pipe, count):
    """The edge-triggered descriptor does not signal these messages."""
    expected = [number.to_bytes(2, "big") for number in range(count)]
    pipe.send(*expected)
    reader = pipe.read(ignore)
    await spin_until(lambda: len(pipe.heard) == count)
    assert expected == pipe.heard
    reader.close()


@pytest.mark.asyncio
async def test_later_message_is_read(pipe):
    """A new edge wakes the reader after it has found the socket empty."""
    reader = pipe.read(ignore)
    await turn()
    await turn()
    pipe.send(b"later")
    await spin_until(lambda: pipe.heard == [b"later"])
    reader.close()


@pytest.mark.asyncio
async def test_long_drain_yields_to_the_event_loop(pipe):
    pipe.send(*[b"x"] * 5_000)
    reader = pipe.read(ignore)
    turns = 0
    while len(pipe.heard) < 5_000:
        await turn()
        turns += 1
    assert turns > 5
    reader.close()


@pytest.mark.asyncio
async def test_slow_drain_yields_to_the_event_loop(pipe, monkeypatch):
    clock_s = 0.0
    monkeypatch.setattr(pipe.hub.loop, "time", lambda: clock_s)

    def slow(_message):
        nonlocal clock_s
        clock_s += 0.001

    pipe.send(*[b"x"] * 10)
    reader = pipe.read(slow)
    await turn()
    assert 0 < len(pipe.heard) < 10
    await spin_until(lambda: len(pipe.heard) == 10)
    reader.close()


@pytest.mark.asyncio
async def test_nothing_is_read_after_a_failure(pipe):
    """The error is reported once, and queued and later messages stay unread."""

    def faulty(_message):
        raise ZeroDivisionError

    pipe.send(b"first", b"second")
    reader = pipe.read(faulty)
    await spin_until(lambda: bool(pipe.failures))
    pipe.send(b"third")
    for _ in range(10):
        await turn()
    assert [b"first"] == pipe.heard
    assert [ZeroDivisionError] == [type(failure) for failure in pipe.failures]
    reader.close()


@pytest.mark.asyncio
async def test_a_reader_may_be_closed_while_it_reads(pipe):
    """The message that closes the reader is the last message read."""
    pipe.send(b"first", b"second")
    reader = pipe.read(lambda _: reader.close())
    await spin_until(lambda: bool(pipe.heard))
    for _ in range(10):
        await turn()
    assert [b"first"] == pipe.heard


@pytest.mark.asyncio
async def test_nothing_guarded_runs_after_a_failure(pipe):
    ran = []
    pipe.guard.run(lambda: ran.append(1))
    pipe.guard.run(lambda: ran.append(1 // 0))
    pipe.guard.run(lambda: ran.append(2))
    assert [1] == ran
    assert [ZeroDivisionError] == [type(failure) for failure in pipe.failures]


@pytest.mark.asyncio
async def test_an_interrupt_is_not_taken_for_a_failure(pipe):
    """KeyboardInterrupt must propagate to the event loop."""

    def interrupted():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        pipe.guard.run(interrupted)
    assert [] == pipe.failures


@pytest.mark.asyncio
async def test_failed_monitor_closes_its_socket(pipe, monkeypatch):
    monkeypatch.setattr(pipe.hub, "monitor_address", lambda: "inproc://taken")
    monitor = Monitor(pipe.hub, pipe.sender, zmq.EVENT_ALL, lambda _event: None)
    before = open_descriptors()
    with pytest.raises(zmq.ZMQError, match="Address already in use"):
        Monitor(pipe.hub, pipe.receiver, zmq.EVENT_ALL, lambda _event: None)
    await spin_until(lambda: open_descriptors() <= before)
    monitor.close()
