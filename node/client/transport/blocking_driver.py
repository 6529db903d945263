"""The `Driver` of `Ledger`: the calling thread waits for the sockets of all attempts of its call.

An attempt yields a `_Wait` to the driver, and the driver never yields. Each coroutine of the client
therefore finishes in one step, without an event loop. gevent's patches make the waits cooperative.

A signal handler can raise any exception after any step. The exception ends the call and closes its
connections. No handler here mistakes it for "try again", which would send bytes twice.
"""
# ruff: noqa: D102 - `Driver` and `Stream` document the methods

from __future__ import annotations

import errno
import os
import queue
import select
import socket
import time
import weakref
from math import inf
from time import monotonic
from types import coroutine
from typing import TYPE_CHECKING, Any, Final

from bitnexus.node.client.lazy_imports import ssl
from bitnexus.node.client.policy.messages import ReadError
from bitnexus.node.client.transport.connector import (
    MAX_IN_FLIGHT,
    NEXT_ADDRESS_S,
    Value,
    acknowledged_bytes,
)
from bitnexus.node.client.transport.http11 import READ_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine, Generator

    _Events = dict[int, int]
    """The events of each file descriptor."""
    _Wait = tuple[_Events, float]

_CONNECTING: Final = (0, errno.EINPROGRESS, errno.EWOULDBLOCK, errno.EINTR)
_READ: Final = 1  # POLLIN and POLLOUT, which Windows lacks
_WRITE: Final = 4


@coroutine
def _wait_for(events: _Events, until: float = inf) -> Generator[_Wait, _Events, _Events]:
    """Suspend a task until a time or an event, and return the events that have occurred."""
    return (yield events, until)


def _poll(events: _Events, timeout_s: float) -> _Events:
    if hasattr(select, "poll"):  # on Unix, `select` rejects descriptors above 1023
        poll = select.poll()
        for descriptor, mask in events.items():
            poll.register(descriptor, mask)
        return dict(poll.poll(timeout_s * 1000))
    if not events:  # Windows rejects empty lists
        time.sleep(timeout_s)
        return {}
    readers, writers = (
        [fd for fd, mask in events.items() if mask & kind] for kind in (_READ, _WRITE)
    )
    readable, writable, failed = select.select(readers, writers, writers, timeout_s)
    return dict.fromkeys(writable, _WRITE) | dict.fromkeys(readable + failed, _READ | _WRITE)


class _Task:
    def __init__(self, work: Coroutine[Any, Any, object]) -> None:
        self.work = work
        self.wait: _Wait | None = None
        self._result: object = None
        self.step(None)

    def step(self, ready: _Events | None) -> None:
        try:
            self.wait = self.work.send(ready)
        except StopIteration as done:
            self.wait, self._result = None, done.value

    def done(self) -> bool:
        return self.wait is None

    def result(self) -> object:
        return self._result


class _SocketStream:
    """A `Stream` on a non-blocking socket. It reads and writes only if the socket is ready."""

    def __init__(self, own: socket.socket, retried: tuple[type[OSError], ...]) -> None:
        self._socket = own
        self._descriptor = own.fileno()
        self._retried = retried
        """The errors with which TLS reports an incomplete record."""
        self._unsent = memoryview(b"")

    def write(self, data: bytes) -> None:
        self._unsent = memoryview(data)
        self._flush()  # an idle connection has space in its buffer

    async def read(self) -> bytes:
        while True:
            ready = await _wait_for({self._descriptor: _READ | _WRITE if self._unsent else _READ})
            if self._unsent and ready[self._descriptor] & _WRITE:
                self._flush()
            if ready[self._descriptor] != _WRITE:
                try:
                    return self._socket.recv(READ_BYTES)  # more than a TLS record, so none is left
                except self._retried:
                    pass
                except OSError as error:
                    if error.errno is None:  # a signal handler has raised it
                        raise
                    raise ReadError(str(error)) from error

    async def is_quiet(self) -> bool:
        return not self._unsent and not _poll({self._descriptor: _READ}, 0)

    def acknowledged_bytes(self) -> int:
        return acknowledged_bytes(self._socket)

    def close(self) -> None:
        self._socket.close()

    def _flush(self) -> None:
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except self._retried:
            pass
        except OSError as error:
            if error.errno is None:  # a signal handler has raised it
                raise
            self._unsent = memoryview(b"")  # `read` returns an early response, or the failure


class _Slot:
    """The right to send one request. It replaces itself if a signal makes a call lose it."""

    def __init__(self, free: queue.SimpleQueue[_Slot]) -> None:
        self._free = weakref.ref(free)

    def __del__(self) -> None:
        if (free := self._free()) is not None:
            free.put(_Slot(free))


class BlockingDriver:
    """Any number of threads can use one driver, because each call has its own tasks."""

    is_blocking = True

    def __init__(self) -> None:
        # Unlike a Semaphore, a SimpleQueue has no lock that Ctrl-C could leave locked.
        self._slots: dict[bool, queue.SimpleQueue[_Slot]] = {}
        for is_read in False, True:
            free = self._slots[is_read] = queue.SimpleQueue()
            for _ in range(MAX_IN_FLIGHT):
                free.put(_Slot(free))

    def check_use(self) -> None:
        pass

    def spawn(self, work: Coroutine[Any, Any, object]) -> _Task:
        return _Task(work)

    async def wait(self, tasks: Collection[_Task], timeout_s: float) -> None:
        now = monotonic()
        end = now + timeout_s
        while True:
            events: _Events = {}
            until = end
            for task in tasks:
                if task.wait is None:
                    return
                events |= task.wait[0]
                until = min(until, task.wait[1])
            ready, now = _poll(events, max(0, until - now)), monotonic()
            for task in tasks:
                if task.wait and (now >= task.wait[1] or ready.keys() & task.wait[0]):
                    task.step(ready)
            if now >= end:
                return

    async def cancel(self, tasks: Collection[_Task]) -> None:
        for task in tasks:
            task.work.close()

    async def acquire(self, timeout_s: float, *, is_read: bool) -> Callable[[], None] | None:
        slots = self._slots[is_read]
        try:
            slot = slots.get(timeout=max(0, min(timeout_s, 86_400)))
        except queue.Empty:
            return None
        return lambda: slots.put(slot)

    async def compute(self, function: Callable[..., Value], *args: object) -> Value:
        return function(*args)

    async def sleep(self, seconds: float) -> None:
        await _wait_for({}, monotonic() + seconds)

    async def connect(
        self, addresses: list[Any], host: str, tls: ssl.SSLContext | None
    ) -> _SocketStream:
        own = await _first_connection(addresses)
        try:
            own.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is None:
                return _SocketStream(own, ())
            own = tls.wrap_socket(own, server_hostname=host, do_handshake_on_connect=False)
            while True:
                try:
                    own.do_handshake()
                    return _SocketStream(own, (ssl.SSLWantReadError, ssl.SSLWantWriteError))
                except ssl.SSLWantReadError:
                    await _wait_for({own.fileno(): _READ})
                except ssl.SSLWantWriteError:
                    await _wait_for({own.fileno(): _WRITE})
        except BaseException:
            own.close()
            raise

    async def close(self) -> None:
        """Do nothing, because only the thread that uses a socket can safely close it."""


async def _first_connection(addresses: list[Any]) -> socket.socket:
    """Try one more address after each failure or delay (RFC 8305). Raises OSError."""
    untried = list(addresses)
    connecting: dict[int, socket.socket] = {}
    code = errno.EADDRNOTAVAIL
    try:
        while untried or connecting:
            if untried:
                family, kind, protocol, _, address = untried.pop(0)
                untried.sort(key=lambda other: other[0] == family)  # the families alternate
                try:
                    own = socket.socket(family, kind, protocol)
                    connecting[own.fileno()] = own
                    own.settimeout(0)
                    if (code := own.connect_ex(address)) not in _CONNECTING:
                        connecting.pop(own.fileno()).close()
                        continue
                except OSError as error:  # such as a disabled family
                    if error.errno is None or not untried:
                        raise
                    continue
            until = monotonic() + NEXT_ADDRESS_S if untried else inf
            ready = await _wait_for(dict.fromkeys(connecting, _WRITE), until)
            for descriptor in ready.keys() & connecting.keys():
                own = connecting.pop(descriptor)
                if not (code := own.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                    return own
                own.close()
        raise OSError(code, os.strerror(code))
    finally:
        for own in connecting.values():
            own.close()
