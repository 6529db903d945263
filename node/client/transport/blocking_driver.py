"""The `Driver` of `Ledger`: the calling thread waits for the sockets of all attempts of its call.

An attempt yields what it waits for to the driver, and the driver never yields. Each call therefore
finishes in one step, without an event loop. gevent's patches make the waits cooperative.

A signal handler can raise any exception after any step. The exception ends the call and closes its
connections. No handler here mistakes it for "try again", which would send bytes twice.
"""
# ruff: noqa: D102 - `Driver` and `Stream` document the methods

import errno
import os
import queue
import select
import socket
import time
import weakref
from collections.abc import Callable, Collection, Coroutine, Generator
from functools import partial
from math import inf
from time import monotonic
from types import coroutine
from typing import Any, Final
lazy import ssl

import msgspec

from bitnexus.node.client.policy.messages import ReadError, RequestError
from bitnexus.node.client.transport.connector import (
    MAX_IN_FLIGHT,
    NEXT_ADDRESS_S,
    acknowledged_bytes,
    is_from_signal_handler,
)
from bitnexus.node.client.transport.http11 import READ_BYTES

type _Events = dict[int, int]
"""The events of each file descriptor."""
type _Waiting[Value] = Generator[tuple[_Events, float], _Events | None, Value]

_CONNECTING: Final = (0, errno.EINPROGRESS, errno.EWOULDBLOCK, errno.EINTR)
_READ: Final = 1  # POLLIN and POLLOUT, which Windows lacks
_WRITE: Final = 4


@coroutine
def _wait_for(events: _Events, until: float = inf) -> _Waiting[_Events]:
    """Suspend a task until a time or an event, and return the events that have occurred."""
    return (yield events, until) or {}


class _SelectPoll(dict[int, int]):
    """`select.poll` for Windows. On Unix, `select` rejects descriptors above 1023."""

    register = dict.__setitem__

    def poll(self, timeout_ms: float) -> list[tuple[int, int]]:
        if not self:  # Windows rejects empty lists
            time.sleep(timeout_ms / 1000)
            return []
        readers, writers = ([fd for fd in self if self[fd] & kind] for kind in (_READ, _WRITE))
        readable, writable, failed = select.select(readers, writers, writers, timeout_ms / 1000)
        return [(fd, _WRITE) for fd in writable] + [
            (fd, _READ | _WRITE) for fd in readable + failed
        ]


class _Task(msgspec.Struct, eq=False):
    """A coroutine, and the events or the time at which it continues."""

    work: Coroutine[Any, Any, object]
    events: _Events = {}
    until: float = 0.0


def _poll(tasks: Collection[_Task], now: float, until: float) -> _Events:
    poll = getattr(select, "poll", _SelectPoll)()
    for task in tasks:
        for descriptor in task.events:
            poll.register(descriptor, task.events[descriptor])
        if task.until < until:  # noqa: PLR1730 - `min` is several times slower
            until = task.until
    return dict(poll.poll((until - now) * 1000 if until > now else 0))


class _SocketStream:
    """A `Stream` on a non-blocking socket. It reads and writes only if the socket is ready."""

    def __init__(self, own: socket.socket, retried: tuple[type[OSError], ...]) -> None:
        self._socket = own
        self._descriptor = own.fileno()
        self._retried = retried
        """The errors with which TLS reports an incomplete record."""
        self._unsent: bytes | memoryview = b""
        self._readable = getattr(select, "poll", _SelectPoll)()
        self._readable.register(self._descriptor, _READ)

    def write(self, data: bytes | memoryview) -> None:
        self._unsent = data
        try:  # an idle connection has space in its buffer
            sent_bytes = self._socket.send(data)
            self._unsent = memoryview(data)[sent_bytes:] if sent_bytes < len(data) else b""
        except self._retried:
            pass
        except OSError as error:
            if is_from_signal_handler(error):
                raise
            self._unsent = b""  # `read` returns an early response, or the failure

    @coroutine
    def read(self) -> _Waiting[bytes]:
        while True:
            ready = yield {self._descriptor: _READ | _WRITE if self._unsent else _READ}, inf
            assert ready is not None
            if self._unsent and ready[self._descriptor] & _WRITE:
                self.write(self._unsent)
            if ready[self._descriptor] != _WRITE:
                try:
                    return self._socket.recv(READ_BYTES)  # more than a TLS record, so none is left
                except self._retried:
                    pass
                except OSError as error:
                    if is_from_signal_handler(error):
                        raise
                    raise ReadError(str(error)) from error

    async def is_quiet(self) -> bool:
        return not self._unsent and not self._readable.poll(0)

    def acknowledged_bytes(self) -> int:
        return acknowledged_bytes(self._socket)

    def close(self) -> None:
        self._socket.close()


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
    spawn = staticmethod(_Task)

    def __init__(self) -> None:
        # Unlike a Semaphore, a SimpleQueue has no lock that Ctrl-C could leave locked.
        self._slots: dict[bool, queue.SimpleQueue[_Slot]] = {}
        for is_read in False, True:
            free = self._slots[is_read] = queue.SimpleQueue()
            for _ in range(MAX_IN_FLIGHT):
                free.put(_Slot(free))

    def check_use(self) -> None:
        pass

    async def wait(self, tasks: Collection[_Task], timeout_s: float) -> dict[Any, Any]:
        now = monotonic()
        end = now + timeout_s
        ready: _Events | None = None
        ended: dict[_Task, object] = {}
        while True:
            for task in tasks:
                if now >= task.until or (ready and not ready.keys().isdisjoint(task.events)):
                    try:
                        task.events, task.until = task.work.send(ready)
                    except StopIteration as done:
                        ended[task] = done.value
                    except RequestError as error:
                        ended[task] = error
            if ended or (ready is not None and now >= end):
                return ended
            ready, now = _poll(tasks, now, end), monotonic()

    async def cancel(self, tasks: Collection[_Task]) -> None:
        for task in tasks:
            task.work.close()

    async def acquire(self, timeout_s: float, *, is_read: bool) -> Callable[[], None] | None:
        slots = self._slots[is_read]
        try:
            return partial(slots.put, slots.get(timeout=max(0, min(timeout_s, 86_400))))
        except queue.Empty:
            return None

    async def compute[Value](self, function: Callable[..., Value], *args: object) -> Value:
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
                    if is_from_signal_handler(error) or not untried:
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
