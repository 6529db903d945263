"""Resolves host names and connects to them, without the thread pool of the event loop.

A lookup cannot be interrupted. The lookups of one dead name would therefore fill a pool, and block
the other nodes' names and the application's own work.

If a lookup fails or is late, its caller gets the host's last known addresses. Only the address is
reused, so TLS still checks the certificate against the name.
"""

from __future__ import annotations

import math
import os
import socket
from contextlib import suppress
from itertools import chain, zip_longest
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from bitnexus.node.client.lazy_imports import asyncio
from bitnexus.node.client.threads import ThreadCall, is_before_fork, unpatched

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

AddressInfo: TypeAlias = tuple[int, int, int, str, tuple[Any, ...]]

_SHARE_S: Final = 1.0
"""How long callers join a lookup in flight. An older lookup may be waiting for a lost packet."""
_NEXT_ADDRESS_S: Final = 0.25
"""The Happy Eyeballs delay before the next address of a host is tried (RFC 8305)."""
_LATE_S: Final = 0.25
"""How long after its start a lookup can delay callers that have a last known address."""
_REFRESH_S: Final = 60.0

_lookups: Final[dict[tuple[int, str, int], tuple[float, ThreadCall[list[AddressInfo]]]]] = {}
"""The latest lookup of each host and its start. The key has the process id, because of forks."""
_known: Final[dict[tuple[str, int], list[AddressInfo]]] = {}
"""The result of each host's last successful lookup."""
_failures: Final[dict[tuple[str, int], str]] = {}
"""The error of each host whose last finished lookup has failed."""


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
                with suppress(OSError):  # no thread can be started
                    _shared_lookup(*node)


def is_address(host: str) -> bool:
    """Return True for an IP address, which needs no lookup."""
    return ":" in host or host.replace(".", "").isdigit()


async def resolve(host: str, port: int) -> list[AddressInfo]:
    """Return a host's TCP addresses. Raises OSError, or ValueError if the name is invalid."""
    if (host, port) not in _known:
        return await _result(host, port, _shared_lookup(host, port)[1])
    with suppress(OSError):  # includes TimeoutError
        began, lookup = _shared_lookup(host, port)
        async with asyncio.timeout(began + _LATE_S - monotonic()):
            await _result(host, port, lookup)
    return _known[host, port]


async def connect_by_name(host: str, port: int) -> socket.socket:
    """Return a socket to the first address of a host that accepts. Raises OSError or ValueError."""
    waiting = _alternate_families(await resolve(host, port))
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
                    return task.result()
                except OSError as error:
                    errors.append(str(error))
    finally:
        for task in started:
            if not task.cancel() and not task.cancelled() and task.exception() is None:
                task.result().close()
    if failure := _failures.get((host, port)):
        errors.append(f"at the last known address of {host}, whose lookup failed: {failure}")
    raise OSError(", ".join(errors))


def _shared_lookup(host: str, port: int) -> tuple[float, ThreadCall[list[AddressInfo]]]:
    """Join a recent lookup or start a new lookup. Return its start time too. Raises OSError."""
    key = os.getpid(), host, port
    began, lookup = _lookups.get(key, (0.0, None))
    if lookup is None or lookup.is_done() or monotonic() - began >= _SHARE_S:
        getaddrinfo = unpatched("socket", "getaddrinfo")
        try:
            lookup = ThreadCall(lambda: _look_up(getaddrinfo, host, port))
        except RuntimeError as error:
            raise OSError(f"cannot resolve {host}: {error}") from error
        began = monotonic()
        _lookups[key] = began, lookup
    return began, lookup


def _look_up(
    getaddrinfo: Callable[..., list[AddressInfo]], host: str, port: int
) -> list[AddressInfo]:
    """Resolve a host in its thread, and store the outcome even if no caller waits for it."""
    try:
        addresses = getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        _failures[host, port] = str(error)
        raise
    _known[host, port] = addresses
    _failures.pop((host, port), None)
    return addresses


async def _result(host: str, port: int, lookup: ThreadCall[list[AddressInfo]]) -> list[AddressInfo]:
    try:
        return await lookup.result()
    finally:
        if lookup.is_done():  # the traceback of an error would keep the callers' frames alive
            _lookups.pop((os.getpid(), host, port), None)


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
