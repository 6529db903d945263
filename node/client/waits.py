"""The timeouts of a client, which progress can extend, and which all expire when it closes."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from bitnexus.node.client.lazy_imports import asyncio

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Iterator


class Waits:
    """A client's active timeouts. Use on a single event loop."""

    def __init__(self) -> None:
        self.is_closed = False
        self._active: dict[asyncio.Timeout, asyncio.TimerHandle | None] = {}

    @asynccontextmanager
    async def within(
        self, seconds: float | None, extensions_s: Iterable[float] = ()
    ) -> AsyncIterator[None]:
        """Apply a timeout. Raises TimeoutError when it expires or the client is closed.

        Each time that the timeout would expire, the next item of `extensions_s` extends it.
        """
        if self.is_closed:
            raise TimeoutError
        async with asyncio.timeout(None) as wait:
            self._active[wait] = None
            try:
                if seconds is not None:
                    self._schedule(wait, seconds, iter(extensions_s))
                yield
            finally:
                if (timer := self._active.pop(wait)) is not None:
                    timer.cancel()

    def close(self) -> None:
        """Expire all active timeouts now."""
        self.is_closed = True
        for wait in self._active:
            if not wait.expired():
                wait.reschedule(0.0)

    def _schedule(self, wait: asyncio.Timeout, seconds: float, more_s: Iterator[float]) -> None:
        self._active[wait] = asyncio.get_running_loop().call_later(seconds, self._end, wait, more_s)

    def _end(self, wait: asyncio.Timeout, more_s: Iterator[float]) -> None:
        if extra_s := next(more_s, 0):
            self._schedule(wait, extra_s, more_s)
        elif not wait.expired():
            wait.reschedule(0.0)
