"""Limits connections and shares them among sources, so that no source locks the others out.

Below the limit every connection is admitted, because all clients of a reverse proxy share one
address. At the limit, a new connection is rejected if its source already has an equal share.
Otherwise it evicts a connection, preferably idle, from the source with the most connections. Event
streams use the same rule.
"""

from collections.abc import Callable
from itertools import chain, islice
from typing import Protocol


class Evictable(Protocol):
    """A connection or an event stream that can be evicted at the limit."""

    @property
    def is_idle(self) -> bool:
        """True if no request is in progress."""


class ConnectionLimit[Client: Evictable]:
    """Tracks the admitted connections by source, up to a limit."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._sources: dict[Client, str] = {}
        self._by_source: dict[str, dict[Client, None]] = {}

    @property
    def excess(self) -> int:
        """The number of connections over the limit. If it is positive, call `evict_excess` soon."""
        return max(0, len(self._sources) - self.limit)

    def take(self, client: Client, source: str) -> bool:
        """Admit a connection, even above the limit, unless its source already has its share."""
        sources = len(self._by_source) + (source not in self._by_source)
        taken = len(self._by_source.get(source, ()))
        if len(self._sources) >= self.limit and taken >= self.limit // sources:
            return False
        self._add(client, source)
        return True

    def leave(self, client: Client) -> None:
        """Release a connection's slot, if it has one."""
        source = self._sources.pop(client, None)
        if source is None:
            return
        del self._by_source[source][client]
        if not self._by_source[source]:
            del self._by_source[source]

    def evict_excess(self) -> list[Client]:
        """Release the slots of the excess connections, and return those connections to close.

        This takes milliseconds if no connection is idle, so call it once per event-loop iteration.
        """
        if not self.excess:
            return []
        return self._free(lambda client: client.is_idle) + self._free(lambda _client: True)

    def _add(self, client: Client, source: str) -> None:
        self._sources[client] = source
        self._by_source.setdefault(source, {})[client] = None

    def _free(self, may_go: Callable[[Client], bool]) -> list[Client]:
        share = self.limit // len(self._by_source)
        sources = sorted(self._by_source.values(), key=len, reverse=True)
        beyond = (islice(filter(may_go, one), max(0, len(one) - share)) for one in sources)
        leaving = list(islice(chain.from_iterable(beyond), self.excess))
        for client in leaving:
            self.leave(client)
        return leaving
