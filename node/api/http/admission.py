"""Admits HTTP connections. At the limit, a new connection replaces an idle connection.

`ConnectionLimit` shares the connections among addresses. Its rule alone would let the forgotten
connections of one application lock out every other client behind the same proxy.
"""

import asyncio
import time
from collections.abc import Iterator
from itertools import islice
from typing import Final, Protocol

from bitnexus.node.system.limits.connection_limits import ConnectionLimit, Evictable
from bitnexus.node.system.limits.line_limiter import LineLimiter
from bitnexus.node.system.log import get_logger

SEARCH_INTERVAL_S: Final = 0.05
"""How long the result of a search for idle connections is used. A search can take milliseconds."""

_log: Final = get_logger("http")


class Replaceable(Evictable, Protocol):
    """The connection interface that `Admission` uses."""

    transport: asyncio.Transport
    source: str

    @property
    def unused_since(self) -> float | None:
        """The time of the last use, or None if closing the connection could fail a request."""

    @property
    def has_unread_input(self) -> bool:
        """True if the kernel has input that the event loop has not read yet."""


class Admission(ConnectionLimit[Replaceable]):
    """The connection limit of one HTTP server, with its counters and log lines."""

    def __init__(self, limit: int) -> None:
        super().__init__(limit)
        self.metrics = {"http_connections_refused_total": 0, "http_connections_evicted_total": 0}
        self._unused: dict[str, list[Replaceable]] = {}
        """The recent search results by source. The connection with the oldest use is last."""
        self._refusal_lines, self._eviction_lines = LineLimiter(), LineLimiter()

    def admit(self, connection: Replaceable) -> None:
        """Give a new connection a slot, or abort it."""
        source = connection.source
        if self.take(connection, source):
            if self.excess:
                asyncio.get_running_loop().call_soon(self._close_excess)
        elif (unused := self._find_unused(source)) is not None:
            self.leave(unused)
            self._add(connection, source)
            self._close(unused)
        else:
            self.note_refusal(source, self.limit)
            connection.transport.abort()

    def note_refusal(self, source: str, limit: int) -> None:
        """Count and log a connection that was refused at `limit`."""
        self.metrics["http_connections_refused_total"] += 1
        if (suppressed := self._refusal_lines.admit(time.monotonic())) is not None:
            _log.warning("connection_refused", address=source, limit=limit, suppressed=suppressed)

    def _close_excess(self) -> None:
        """Close unused connections of any source first, because that fails no request."""
        if not self.excess:
            return
        sources = sorted(self._by_source, key=lambda one: -len(self._by_source[one]))
        for connection in islice(self._iter_unused(sources), self.excess):
            self.leave(connection)
            self._close(connection)
        for connection in self.evict_excess():
            self._close(connection)

    def _close(self, connection: Replaceable) -> None:
        self.metrics["http_connections_evicted_total"] += 1
        if (suppressed := self._eviction_lines.admit(time.monotonic())) is not None:
            source, limit = connection.source, self.limit
            _log.warning("connection_evicted", address=source, limit=limit, suppressed=suppressed)
        connection.transport.abort()

    def _find_unused(self, source: str) -> Replaceable | None:
        """Return an unused connection of `source`, or else of the largest source if it has more."""
        largest = max(self._by_source.get(source, {}), *self._by_source.values(), key=len)
        return next(self._iter_unused([source, next(iter(largest)).source]), None)

    def _iter_unused(self, sources: list[str]) -> Iterator[Replaceable]:
        for source in sources:
            candidates = self._search(source)
            while candidates:
                one = candidates.pop()
                if one.unused_since is not None and not one.has_unread_input:
                    yield one

    def _search(self, source: str) -> list[Replaceable]:
        if source not in self._unused:
            connections = self._by_source.get(source, ())
            since = {one: at for one in connections if (at := one.unused_since) is not None}
            self._unused[source] = sorted(since, key=since.__getitem__)[::-1]
            asyncio.get_running_loop().call_later(SEARCH_INTERVAL_S, self._unused.pop, source)
        return self._unused[source]
