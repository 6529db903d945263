"""The heartbeat thread sends while the event loop is blocked, and reports its own failure."""

import asyncio
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from bitnexus.node.runtime.heartbeat_thread import HeartbeatThread

pytestmark = pytest.mark.asyncio

REPEATER = Mock(take_due=lambda: ([("peer", "channel", "heartbeat")], 600_000_000))


async def test_thread_sends_while_the_loop_is_blocked_and_closes_without_waiting():
    sent = SimpleQueue()
    thread = HeartbeatThread(REPEATER, send=lambda *envelope: sent.put(envelope), on_failure=print)
    thread.start()
    assert ("peer", "channel", "heartbeat") == sent.get(timeout=60)
    await thread.close()


async def test_failure_of_the_thread_is_reported_on_the_loop():
    failed, error = asyncio.get_running_loop().create_future(), OSError("planted")
    thread = HeartbeatThread(REPEATER, send=Mock(side_effect=error), on_failure=failed.set_result)
    thread.start()
    assert error is await failed
    await thread.close()
