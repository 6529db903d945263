"""The `Driver` of `LedgerClient`: each attempt is a task of the application's event loop."""
# ruff: noqa: D102 - `Driver` and `Stream` document the methods

import asyncio
import os
from collections.abc import Callable, Collection, Coroutine
from contextvars import copy_context
from functools import partial
from ssl import SSLContext
from typing import Any
from weakref import WeakSet

lazy from aiohappyeyeballs import start_connection

from bitnexus.node.client.errors import UsageError
from bitnexus.node.client.policy.messages import ReadError, RequestError
from bitnexus.node.client.transport.connector import (
    MAX_IN_FLIGHT,
    NEXT_ADDRESS_S,
    acknowledged_bytes,
)
from bitnexus.node.client.transport.http11 import READ_BYTES


class AsyncioStream:
    """A `Stream` that works on every kind of event loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def write(self, data: bytes) -> None:
        self._writer.write(data)

    async def read(self) -> bytes:
        try:
            return await self._reader.read(READ_BYTES)
        except OSError as error:
            raise ReadError(str(error) or "the connection broke") from error

    async def is_quiet(self) -> bool:
        for _ in range(2):  # let the loop detect a close by the server
            await asyncio.sleep(0)
        # StreamReader has no public way to check for unread data.
        has_unread = bool(vars(self._reader)["_buffer"])
        return not (has_unread or self._reader.at_eof() or self._writer.is_closing())

    def acknowledged_bytes(self) -> int:
        if self._writer.is_closing() or (own := self._writer.get_extra_info("socket")) is None:
            return 0
        return acknowledged_bytes(own)

    def close(self) -> None:
        self._writer.transport.abort()


class AsyncioDriver:
    """Belongs to the event loop and the process of its first call."""

    is_blocking = False

    def __init__(self) -> None:
        self._home: tuple[int, asyncio.AbstractEventLoop] | None = None
        self._slots = {is_read: asyncio.Semaphore(MAX_IN_FLIGHT) for is_read in (False, True)}
        self._streams: WeakSet[AsyncioStream] = WeakSet()

    def check_use(self) -> None:
        here = os.getpid(), asyncio.get_running_loop()
        self._home = self._home or here
        if self._home[0] != here[0]:
            raise UsageError(
                "this LedgerClient was used before the process forked: create one in each process, "
                "or use bitnexus.Ledger, which opens new connections after a fork"
            )
        if self._home != here:
            raise UsageError(
                "this LedgerClient was used on another event loop: create one inside each "
                "asyncio.run, or use bitnexus.Ledger, which needs no event loop"
            )

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        return asyncio.create_task(work)

    async def wait(self, tasks: Collection[asyncio.Task[Any]], timeout_s: float) -> dict[Any, Any]:
        if tasks:
            await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        else:
            await asyncio.sleep(timeout_s)
        return {
            task: error if isinstance(error := task.exception(), RequestError) else task.result()
            for task in tasks
            if task.done()
        }

    async def cancel(self, tasks: Collection[asyncio.Task[Any]]) -> None:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def acquire(self, timeout_s: float, *, is_read: bool) -> Callable[[], None] | None:
        slots = self._slots[is_read]
        try:
            async with asyncio.timeout(timeout_s if slots.locked() else None):
                await slots.acquire()
        except TimeoutError:
            return None
        return slots.release

    async def compute[Value](self, function: Callable[..., Value], *args: object) -> Value:
        call = partial(copy_context().run, function, *args)
        try:
            future = asyncio.get_running_loop().run_in_executor(None, call)
        except RuntimeError as error:
            if "shutdown" not in str(error):  # the executor may have queued the call
                raise
            return call()  # the main thread has returned, so executors refuse work
        return await future

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def connect(
        self, addresses: list[Any], host: str, tls: SSLContext | None
    ) -> AsyncioStream:
        socket = await start_connection(addresses, happy_eyeballs_delay=NEXT_ADDRESS_S)
        ends = await asyncio.open_connection(sock=socket, ssl=tls, server_hostname=tls and host)
        return self.track(AsyncioStream(*ends))

    def track(self, stream: AsyncioStream) -> AsyncioStream:
        """Close `stream` when the driver closes."""
        self._streams.add(stream)
        return stream

    async def close(self) -> None:
        for stream in self._streams:
            stream.close()
        await asyncio.sleep(0)  # asyncio closes the sockets in its next iteration
