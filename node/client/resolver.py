"""Resolves host names and connects to them, without the thread pool of the event loop.

A lookup cannot be interrupted. The lookups of one dead name would therefore fill a pool, and block
the other nodes' names and the application's own work.
"""

from __future__ import annotations

import asyncio
import os
import socket
from itertools import chain, zip_longest
from time import monotonic
from typing import Any, Final, TypeAlias

from bitnexus.node.client.threads import ThreadCall, unpatched

AddressInfo: TypeAlias = tuple[int, int, int, str, tuple[Any, ...]]

_SHARE_S: Final = 1.0
"""How long callers join a lookup in flight. An older lookup may be waiting for a lost packet."""
_NEXT_ADDRESS_S: Final = 0.25
"""The Happy Eyeballs delay before the next address of a host is tried (RFC 8305)."""

_lookups: Final[dict[tuple[int, str, int], tuple[float, ThreadCall[list[AddressInfo]]]]] = {}
"""The latest lookup of each host and its start. The key has the process id, because of forks."""


async def resolve(host: str, port: int) -> list[AddressInfo]:
    """Return a host's TCP addresses. Raises OSError, or ValueError if the name is invalid."""
    key = os.getpid(), host, port
    began, lookup = _lookups.get(key, (0.0, None))
    if lookup is None or lookup.is_done() or monotonic() - began >= _SHARE_S:
        getaddrinfo = unpatched("socket", "getaddrinfo")
        try:
            lookup = ThreadCall(lambda: getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except RuntimeError as error:
            raise OSError(f"cannot resolve {host}: {error}") from error
        _lookups[key] = monotonic(), lookup
    try:
        return await lookup.result()
    finally:
        if lookup.is_done():  # the traceback of an error would keep the callers' frames alive
            _lookups.pop(key, None)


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
    raise OSError(", ".join(errors))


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
