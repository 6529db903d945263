"""A child process under both event loops: messages, failures and what it leaves behind."""

import asyncio
import os
import signal
from contextlib import aclosing
from pathlib import Path

import msgspec
import pytest
import uvloop

from bitnexus.node.system.aio.child_process import ChildProcess

ECHO = """
import os, sys, msgspec
from bitnexus.node.system.children import Inbox, send_to_parent
inbox = Inbox()
while (message := inbox.receive(msgspec.json.Decoder(bytes))) != b"fail":
    send_to_parent(message)
os.write(1, b'"incomple')
sys.exit("first line\\nthe cause")
"""


def open_sockets():
    return {path for path in Path("/proc/self/fd").iterdir() if path.is_socket()}


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request, tmp_path, monkeypatch):
    """Run a coroutine function with an unstarted child, and check that no socket stays open."""
    (tmp_path / "echo.py").write_text(ECHO)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    async def check(scenario):
        before = open_sockets()
        await scenario(ChildProcess("echo", msgspec.json.Decoder(bytes)))
        await asyncio.sleep(0)
        assert open_sockets() <= before

    return lambda scenario: request.param(check(scenario))


def test_messages_larger_than_a_buffer_arrive_in_order_without_a_fork(run):
    forks = []
    os.register_at_fork(before=lambda: forks.append(1))

    async def scenario(child):
        await child.start(())
        async with aclosing(child):
            messages = [os.urandom(1 << 20), b"\n", os.urandom(1 << 20)]
            for message in messages:
                child.send(message)
            assert messages == [await child.receive() for _ in messages]
        assert "it was killed by signal 9 (Killed)" == child.failure("it")

    run(scenario)
    assert [] == forks


def test_a_failure_has_the_last_error_line_and_drops_later_messages(run):
    async def scenario(child):
        await child.start(())
        async with aclosing(child):
            child.send(b"fail")
            child.send(bytes(1 << 20))
            assert None is await child.receive()
            assert (1, "the cause") == (await child.wait(), child.failure("it"))
            child.send(b"late")

    run(scenario)


def test_a_cancelled_start_leaves_no_process(run):
    async def scenario(child):
        starting = asyncio.create_task(child.start(()))
        await asyncio.sleep(0)
        starting.cancel()
        await asyncio.wait({starting})
        assert starting.cancelled()
        assert not await asyncio.to_thread(Path("/proc", str(child.process.pid)).exists)

    run(scenario)


def test_unsent_messages_do_not_keep_a_socket_open(run, monkeypatch):
    monkeypatch.setattr("bitnexus.node.system.aio.child_process.EXIT_S", 0)
    processes = []

    async def scenario(child):
        await child.start(())
        processes.append(child.process)
        child.process.send_signal(signal.SIGSTOP)
        child.process.kill = lambda: None  # the child has not exited when `aclose` ends
        child.send(bytes(1 << 20))
        await child.aclose()

    try:
        run(scenario)
    finally:
        processes[0].send_signal(signal.SIGKILL)
        processes[0].wait()
