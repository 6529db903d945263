"""The thread that sends a leader's repeated heartbeats while its event loop is stalled.

It needs the interpreter lock, so it cannot help during a long C call that holds that lock.
"""

import asyncio
import threading
from collections.abc import Callable
from typing import Final

from bitnexus.consensus.messages import AnyMessage, MemberId
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.heartbeat_repeater import HeartbeatRepeater
from bitnexus.node.system.aio.failure_guard import FailureGuard

_MICROS_PER_SECOND: Final = 1_000_000


class HeartbeatThread:
    """Runs a `HeartbeatRepeater` in real time."""

    def __init__(
        self,
        repeater: HeartbeatRepeater,
        send: Callable[[MemberId, Channel, AnyMessage], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """`send` runs on the thread, and `on_failure` on the event loop that calls `start`."""
        self._repeater = repeater
        self._send = send
        self._on_failure = on_failure
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread."""
        loop = asyncio.get_running_loop()
        self._thread = threading.Thread(
            target=self._work, args=(loop,), name="heartbeats", daemon=True
        )
        self._thread.start()

    async def close(self) -> None:
        """Stop the thread. Safe to call before `start`."""
        self._closing.set()
        if self._thread is not None:
            await asyncio.to_thread(self._thread.join)

    def _work(self, loop: asyncio.AbstractEventLoop) -> None:
        def fail(error: BaseException) -> None:
            loop.call_soon_threadsafe(self._on_failure, error)

        wait_us = 0
        with FailureGuard(fail):
            while not self._closing.wait(wait_us / _MICROS_PER_SECOND):
                heartbeats, wait_us = self._repeater.take_due()
                for envelope in heartbeats:
                    self._send(*envelope)
