"""Resolves a node's name for a new connection. No address outlasts the call that needed it.

A lookup cannot be interrupted, so it gets its own thread. In the event loop's thread pool, the
lookups of one hanging name would block the other nodes' names and the application's own work.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from bitnexus.node.client.lazy_imports import asyncio
from bitnexus.node.client.threads import ThreadCall, unpatched

if TYPE_CHECKING:
    from socket import socket

Lookup: TypeAlias = ThreadCall[list[Any]]
Lookups: TypeAlias = dict[tuple[str, int], list[Lookup]]
"""The unanswered lookups of one call, by host and port. A slow lookup can outlast an attempt."""

SHARED_S: Final = 1.0
"""Connections share an unanswered lookup for this long, which limits a hanging name's threads."""
_NEXT_ADDRESS_S: Final = 0.25
"""The Happy Eyeballs delay before the next address of a host is tried (RFC 8305)."""


class Resolver:
    """Starts the lookups of one client."""

    def __init__(self) -> None:
        self._newest: dict[tuple[str, int], tuple[float, Lookup]] = {}

    async def connect(self, host: str, port: int, lookups: Lookups) -> socket:
        """Connect to the first address of a host that accepts. Raises OSError or ValueError.

        If the wait is cancelled, the call's next attempt adds a lookup and takes the first answer.
        """
        from aiohappyeyeballs import start_connection

        waiting = lookups.setdefault((host, port), [])
        if not any(lookup.is_done() for lookup in waiting):
            waiting.append(self._lookup(host, port))
            await _wait_for_any(waiting)
        lookups.pop((host, port), None)
        answered = next(lookup for lookup in reversed(waiting) if lookup.is_done())
        addresses = await answered.result()
        return await start_connection(addresses, happy_eyeballs_delay=_NEXT_ADDRESS_S)

    def _lookup(self, host: str, port: int) -> Lookup:
        from socket import SOCK_STREAM

        started_s, lookup = self._newest.get((host, port), (0.0, None))
        if lookup is None or lookup.is_done() or monotonic() > started_s + SHARED_S:
            getaddrinfo = unpatched("socket", "getaddrinfo")
            try:
                lookup = ThreadCall(lambda: getaddrinfo(host, port, type=SOCK_STREAM))
            except RuntimeError as error:
                raise OSError(f"cannot resolve {host}: {error}") from error
            self._newest[host, port] = monotonic(), lookup
        return lookup


async def _wait_for_any(lookups: list[Lookup]) -> None:
    done = asyncio.Event()
    for lookup in lookups:
        lookup.add_waiter(done)
    try:
        if not any(lookup.is_done() for lookup in lookups):
            await done.wait()
    finally:
        for lookup in lookups:
            lookup.remove_waiter(done)
