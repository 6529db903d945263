"""Resolves host names and connects to them, without the thread pool of the event loop.

A lookup cannot be interrupted. The lookups of one dead name would therefore fill a pool, and block
the other nodes' names and the application's own work.

A lookup *answers* if it returns addresses, or reports that the name does not exist. The rules are:

1. Each new connection waits for a lookup, and an answer decides where it connects.
2. A connection uses the *former* addresses, from the last answer, only after a temporary failure or
   after `_LATE_S` without an answer. A name that does not exist has no former addresses.
3. The name is looked up every second while such a connection is open. The next answer closes the
   connection, unless that answer contains all former addresses.

Only the address is reused, so TLS still checks the certificate against the name.
"""

from __future__ import annotations

import math
import os
import socket
from contextlib import suppress
from copy import copy
from itertools import chain, count, zip_longest
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from bitnexus.node.client.lazy_imports import asyncio
from bitnexus.node.client.threads import ThreadCall, is_before_fork, unpatched

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

AddressInfo: TypeAlias = tuple[int, int, int, str, tuple[Any, ...]]
_Outcome: TypeAlias = list[AddressInfo] | Exception

_SHARE_S: Final = 1.0
"""How long callers join a lookup in flight. An older lookup may be waiting for a lost packet."""
_NEXT_ADDRESS_S: Final = 0.25
"""The Happy Eyeballs delay before the next address of a host is tried (RFC 8305)."""
_LATE_S: Final = 6.0
"""The silence that counts as an outage. glibc waits 5 s before it asks the second name server."""
_REFRESH_S: Final = 60.0
_MAX_BACKGROUND_LOOKUPS: Final = 32
"""Limits the threads that wait for one name. A hanging lookup usually fails within 30 s."""
_NO_SUCH_NAME: Final = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))

_names: Final[dict[tuple[str, int], _Name]] = {}


class StandbyNames:
    """Keeps the addresses of a client's other nodes known, for a failover while DNS is down."""

    def __init__(self, nodes: Iterable[tuple[str, int]]) -> None:
        self._nodes = [node for node in nodes if not is_address(node[0])]
        self._due_at = -math.inf

    def refresh(self, in_use: tuple[str, int]) -> None:
        """Look up all nodes except `in_use` in the background, at most once a minute."""
        if not self._nodes or monotonic() < self._due_at or is_before_fork():
            return
        self._due_at = monotonic() + _REFRESH_S
        for node in self._nodes:
            if node != in_use:
                _name_of(*node).refresh()


class FormerAddresses:
    """Closes one connection to a name's former addresses when a lookup contradicts them."""

    def __init__(self, name: _Name, cause: str) -> None:
        self._name = name
        self.addresses = name.addresses
        self.description = f"at the last known address of {name.host}, whose lookup failed: {cause}"
        self._close: Callable[[], None] | None = None

    def watch(self, close: Callable[[], None]) -> None:
        """Apply rule 3 on the running loop. Raises OSError if the name has already moved."""
        self._close = close
        self._name.listeners[self._check] = asyncio.get_running_loop()
        if self._have_moved():
            self.cancel()
            close()
            raise OSError(f"the addresses of {self._name.host} changed during the connection setup")
        self._poll()

    def is_watched(self) -> bool:
        """Return True if the loop may still close the connection."""
        return self._close is not None

    def cancel(self) -> None:
        """Stop watching. Any thread can call this method."""
        self._close = None
        self._name.listeners.pop(self._check, None)

    def _poll(self) -> None:
        if self.is_watched():
            self._name.refresh()
            asyncio.get_running_loop().call_later(_SHARE_S, self._poll)

    def _check(self, outcome: _Outcome) -> None:
        if _is_answer(outcome):
            if (close := self._close) and self._have_moved():
                close()
            self.cancel()

    def _have_moved(self) -> bool:
        return any(address not in self._name.addresses for address in self.addresses)


class Resolution(NamedTuple):
    """The addresses for one connection. If `former` is set, the caller must call its `watch`."""

    addresses: list[AddressInfo]
    former: FormerAddresses | None = None


def is_address(host: str) -> bool:
    """Return True for an IP address, which needs no lookup."""
    return ":" in host or host.replace(".", "").isdigit()


async def resolve(host: str, port: int) -> Resolution:
    """Return a host's TCP addresses. Raises OSError, or ValueError if the name is invalid."""
    name = _name_of(host, port)
    outcome = await name.next_outcome()
    if not isinstance(outcome, Exception):
        return Resolution(outcome)
    if _has_code(outcome, socket.EAI_AGAIN):
        former = FormerAddresses(name, str(outcome))
        if former.addresses:
            return Resolution(former.addresses, former)
    raise copy(outcome)  # the callers of one lookup must not share a traceback


async def connect_by_name(host: str, port: int) -> tuple[socket.socket, FormerAddresses | None]:
    """Connect to the first address of a host that accepts. Raises OSError or ValueError.

    Returns the socket and `Resolution.former`.
    """
    addresses, former = await resolve(host, port)
    waiting = _alternate_families(addresses)
    started: set[asyncio.Task[socket.socket]] = set()
    errors = []
    try:
        while waiting or started:
            if waiting:
                started.add(asyncio.create_task(_connect(waiting.pop(0))))
            done, _ = await asyncio.wait(
                started,
                timeout=_NEXT_ADDRESS_S if waiting else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            for task in done:
                started.remove(task)
                try:
                    return task.result(), former
                except OSError as error:
                    errors.append(str(error))
    finally:
        for task in started:
            if not task.cancel() and not task.cancelled() and task.exception() is None:
                task.result().close()
    if former is not None:
        errors.append(former.description)
    raise OSError(", ".join(errors))


class _Name:
    """The lookups of one host and port in one process.

    All threads and loops share it. It takes no lock, so it is safe under gevent and during a fork.
    """

    def __init__(self, host: str, port: int, addresses: list[AddressInfo]) -> None:
        self.host = host
        self._port = port
        self.pid = os.getpid()
        self.addresses = addresses
        """The addresses of the last answer."""
        self.listeners: dict[Callable[[_Outcome], None], asyncio.AbstractEventLoop] = {}
        """The functions that receive each outcome, and the loops on which they run."""
        self._pending: dict[int, float] = {}
        """The start times of the lookups in flight that began after the last answered lookup."""
        self._numbers = count()
        self._started_at = -math.inf

    async def next_outcome(self) -> _Outcome:
        """Wait until any lookup ends. Silence is a temporary failure if addresses are known.

        A connect timeout can be shorter than a lookup, so the lookups of earlier attempts count.
        """
        outcomes: asyncio.Queue[_Outcome] = asyncio.Queue()
        self.listeners[outcomes.put_nowait] = asyncio.get_running_loop()
        try:
            starts = list(self._pending.values())
            if not starts or monotonic() - max(starts) >= _SHARE_S:
                self._start()
                starts.append(self._started_at)
            # DNS may have recovered since the oldest lookup began, so the newest gets time too.
            late_at = max(min(starts) + _LATE_S, max(starts) + _SHARE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(late_at - monotonic() if self.addresses else None):
                    return await outcomes.get()
            if not outcomes.empty():  # a stalled loop runs the timer before it resumes this task
                return outcomes.get_nowait()
            return socket.gaierror(socket.EAI_AGAIN, f"no answer within {_LATE_S:g} s")
        finally:
            self.listeners.pop(outcomes.put_nowait, None)

    def refresh(self) -> None:
        """Start a lookup in the background, unless a lookup has started within the last second."""
        is_due = monotonic() - self._started_at >= _SHARE_S
        if is_due and len(self._pending) < _MAX_BACKGROUND_LOOKUPS:
            with suppress(OSError):
                self._start()

    def _start(self) -> None:
        """Start a lookup in a new thread. Raises OSError."""
        getaddrinfo = unpatched("socket", "getaddrinfo")
        number = next(self._numbers)
        self._pending[number] = self._started_at = monotonic()
        try:
            ThreadCall(lambda: self._look_up(getaddrinfo, number))
        except RuntimeError as error:
            self._pending.pop(number, None)
            raise OSError(f"cannot resolve {self.host}: {error}") from error

    def _look_up(self, getaddrinfo: Callable[..., list[AddressInfo]], number: int) -> None:
        try:
            addresses = getaddrinfo(self.host, self._port, type=socket.SOCK_STREAM)
        except Exception as error:
            self._finish(number, error)
            raise
        self._finish(number, addresses)

    def _finish(self, number: int, outcome: _Outcome) -> None:
        """Store and deliver the outcome of a lookup, unless a later lookup has answered."""
        if self._pending.pop(number, None) is None:
            return
        if _is_answer(outcome):
            self.addresses = [] if isinstance(outcome, Exception) else outcome
            for other in list(self._pending):
                if other < number:
                    self._pending.pop(other, None)
        for listener, loop in self.listeners.copy().items():
            try:
                loop.call_soon_threadsafe(listener, outcome)
            except RuntimeError:  # the loop is closed
                self.listeners.pop(listener, None)


def _name_of(host: str, port: int) -> _Name:
    """Return the state of a name. A forked process inherits the addresses, but not the threads."""
    name = _names.setdefault((host, port), _Name(host, port, []))
    if name.pid != os.getpid():
        name = _names[host, port] = _Name(host, port, name.addresses)
    return name


def _is_answer(outcome: _Outcome) -> bool:
    return not isinstance(outcome, Exception) or _has_code(outcome, *_NO_SUCH_NAME)


def _has_code(error: Exception, *codes: int) -> bool:
    return isinstance(error, socket.gaierror) and error.errno in codes


def _alternate_families(addresses: list[AddressInfo]) -> list[AddressInfo]:
    preferred = [one for one in addresses if one[0] == addresses[0][0]]
    others = [one for one in addresses if one not in preferred]
    return [one for one in chain(*zip_longest(preferred, others)) if one]


async def _connect(address: AddressInfo) -> socket.socket:
    connection = socket.socket(*address[:3])
    try:
        connection.settimeout(0)
        await asyncio.get_running_loop().sock_connect(connection, address[4])
    except BaseException:
        connection.close()
        raise
    return connection
