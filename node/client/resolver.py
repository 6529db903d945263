"""Resolves host names and connects to them, without the thread pool of the event loop.

A lookup cannot be interrupted. The lookups of one dead name would therefore fill a pool, and block
the other nodes' names and the application's own work.

A lookup *answers* if it returns addresses, or reports that the name does not exist. The rules are:

1. A call that needs a connection waits for the next lookup that starts, which is its *own* lookup.
   An answer to that lookup or to a later lookup decides. An earlier lookup never ends the wait.
2. Without such an answer, the call uses the *last known* addresses only if its own lookup has
   failed temporarily or has run for `_LATE_S`. A name that does not exist has no such addresses.
3. Such a connection stays open only while the name is looked up every second, until an answer
   confirms its addresses. An answer that lacks one of these addresses closes the connection.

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
OwnLookups: TypeAlias = "dict[tuple[str, int], _Lookup]"
"""The lookups for which one call waits, by host and port. A lookup can outlast an attempt."""
_Outcome: TypeAlias = list[AddressInfo] | Exception

_INTERVAL_S: Final = 1.0
"""The time between the lookups of a name that has no answer yet. A packet may have been lost."""
_NEXT_ADDRESS_S: Final = 0.25
"""The Happy Eyeballs delay before the next address of a host is tried (RFC 8305)."""
_LATE_S: Final = 6.0
"""The silence that counts as an outage. glibc waits 5 s before it asks the second name server."""
_REFRESH_S: Final = 60.0
_TIMER_RESOLUTION_S: Final = 0.001
_MAX_BACKGROUND_LOOKUPS: Final = 64
"""Limits the threads that wait for one name. A hanging lookup usually fails within 30 s."""
_NO_SUCH_NAME: Final = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))

_names: Final[dict[tuple[str, int], _Name]] = {}
_numbers: Final = count()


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


class LastKnownAddresses:
    """Applies rule 3 to one connection."""

    def __init__(self, name: _Name, own: _Lookup) -> None:
        self._name = name
        self._own = own
        self.addresses = name.addresses
        cause = own.outcome or f"no answer within {_LATE_S:g} s"
        self.description = f"at the last known address of {name.host}, whose lookup failed: {cause}"
        self._close: Callable[[], None] | None = None

    def watch(self, close: Callable[[], None]) -> None:
        """Start to watch on the running loop. Raises OSError if the name has already moved."""
        self._close = close
        self._name.listeners[self._check] = asyncio.get_running_loop()
        if self._have_moved():
            self._end()
            raise OSError(f"the addresses of {self._name.host} changed during the connection setup")
        self._name.refresh()
        asyncio.get_running_loop().call_later(_INTERVAL_S, self._poll, monotonic())

    def is_watched(self) -> bool:
        """Return True if the loop may still close the connection."""
        return self._close is not None

    def cancel(self) -> None:
        """Stop watching. Any thread can call this method."""
        self._close = None
        self._name.listeners.pop(self._check, None)

    def _poll(self, previous_at: float) -> None:
        has_paused = monotonic() - previous_at > 2 * _INTERVAL_S  # the loop was not running
        if self.is_watched() and not has_paused and self._name.refresh():
            asyncio.get_running_loop().call_later(_INTERVAL_S, self._poll, monotonic())
        else:
            self._end()

    def _check(self) -> None:
        if self._have_moved():
            self._end()
        elif self._name.answer.number >= self._own.number:
            self.cancel()

    def _have_moved(self) -> bool:
        return any(address not in self._name.addresses for address in self.addresses)

    def _end(self) -> None:
        if close := self._close:
            close()  # first, because a direct call may use a connection that is not watched
            self.cancel()


class Resolution(NamedTuple):
    """The addresses for one connection. The caller must watch `last_known` if it is set."""

    addresses: list[AddressInfo]
    last_known: LastKnownAddresses | None = None


def is_address(host: str) -> bool:
    """Return True for an IP address, which needs no lookup."""
    return ":" in host or host.replace(".", "").isdigit()


async def resolve(host: str, port: int, lookups: OwnLookups) -> Resolution:
    """Return a host's TCP addresses. Raises OSError, or ValueError if the name is invalid.

    If the wait is cancelled, its lookup stays in `lookups` for the call's next attempt.
    """
    name = _name_of(host, port)
    own = lookups.setdefault((host, port), name.upcoming)
    await name.wait_for(own)
    lookups.pop((host, port), None)
    outcome = name.answer.outcome if name.answer.number >= own.number else own.outcome
    if isinstance(outcome, list):
        return Resolution(outcome)
    if outcome is None or _has_code(outcome, socket.EAI_AGAIN):
        last_known = LastKnownAddresses(name, own)
        if last_known.addresses:
            return Resolution(last_known.addresses, last_known)
    # The callers of one lookup must not share a traceback.
    raise copy(outcome or OSError(f"{host} no longer exists"))


async def connect_by_name(
    host: str, port: int, lookups: OwnLookups
) -> tuple[socket.socket, LastKnownAddresses | None]:
    """Connect to the first address of a host that accepts. Raises OSError or ValueError.

    Returns the socket and `Resolution.last_known`.
    """
    addresses, last_known = await resolve(host, port, lookups)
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
                    return task.result(), last_known
                except OSError as error:
                    errors.append(str(error))
    finally:
        for task in started:
            if not task.cancel() and not task.cancelled() and task.exception() is None:
                task.result().close()
    if last_known is not None:
        errors.append(last_known.description)
    raise OSError(", ".join(errors))


class _Lookup:
    """One call of `getaddrinfo`. `number` orders the starts, and is infinite before the start."""

    def __init__(self, number: float = math.inf) -> None:
        self.number = number
        self.began = number
        self.outcome: _Outcome | None = None


class _Name:
    """The lookups of one host and port in one process.

    All threads and loops share it. It takes no lock, so it is safe under gevent and during a fork.
    """

    def __init__(self, host: str, port: int, answer: _Lookup) -> None:
        self.host = host
        self._port = port
        self.pid = os.getpid()
        self.answer = answer
        """The lookup that started last among the lookups that have answered."""
        self.upcoming = _Lookup()
        """The lookup that starts next. All calls that arrive before its start share it."""
        self.listeners: dict[Callable[[], None], asyncio.AbstractEventLoop] = {}
        """The functions to call when a lookup ends, and the loops on which they run."""
        self._newest = _Lookup(-math.inf)
        self._pending: set[_Lookup] = set()

    @property
    def addresses(self) -> list[AddressInfo]:
        """The last known addresses."""
        outcome = self.answer.outcome
        return outcome if isinstance(outcome, list) else []

    async def wait_for(self, own: _Lookup) -> None:
        """Wait until `own` ends, a later lookup answers, or rule 2 permits a known address."""
        ended = asyncio.Event()
        self.listeners[ended.set] = asyncio.get_running_loop()
        try:
            while own.outcome is None and self.answer.number < own.number:
                late_at = own.began + _LATE_S if self.addresses else math.inf
                if monotonic() >= late_at:
                    return
                if own.number == math.inf and (self._is_due() or self._newest not in self._pending):
                    self._start(own)
                elif self._is_due():
                    self._start(self.upcoming)
                wake_at = min(late_at, self._newest.began + _INTERVAL_S)
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(wake_at - monotonic(), _TIMER_RESOLUTION_S)):
                        await ended.wait()
                ended.clear()
        finally:
            self.listeners.pop(ended.set, None)

    def refresh(self) -> bool:
        """Start a lookup in the background if one is due. Return False if too many are pending."""
        has_capacity = len(self._pending) < _MAX_BACKGROUND_LOOKUPS
        if has_capacity and self._is_due():
            self._start(self.upcoming)
        return has_capacity

    def _is_due(self) -> bool:
        return monotonic() >= self._newest.began + _INTERVAL_S

    def _start(self, lookup: _Lookup) -> None:
        getaddrinfo = unpatched("socket", "getaddrinfo")
        if self.upcoming is lookup:
            self.upcoming = _Lookup()
        lookup.began = monotonic()
        lookup.number = next(_numbers)
        self._newest = lookup
        self._pending.add(lookup)
        try:
            ThreadCall(lambda: self._look_up(getaddrinfo, lookup))
        except RuntimeError as error:
            self._finish(lookup, OSError(f"cannot resolve {self.host}: {error}"))

    def _look_up(self, getaddrinfo: Callable[..., list[AddressInfo]], lookup: _Lookup) -> None:
        try:
            addresses = getaddrinfo(self.host, self._port, type=socket.SOCK_STREAM)
        except Exception as error:
            self._finish(lookup, error)
            raise
        self._finish(lookup, addresses)

    def _finish(self, lookup: _Lookup, outcome: _Outcome) -> None:
        lookup.outcome = outcome
        is_answer = isinstance(outcome, list) or _has_code(outcome, *_NO_SUCH_NAME)
        if is_answer and lookup.number > self.answer.number:
            self.answer = lookup
        self._pending.discard(lookup)
        for listener, loop in self.listeners.copy().items():
            try:
                loop.call_soon_threadsafe(listener)
            except RuntimeError:  # the loop is closed
                self.listeners.pop(listener, None)


def _name_of(host: str, port: int) -> _Name:
    """Return the state of a name. A forked process inherits the answer, but not the threads."""
    name = _names.setdefault((host, port), _Name(host, port, _Lookup(-math.inf)))
    if name.pid != os.getpid():
        name = _names[host, port] = _Name(host, port, name.answer)
    return name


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
