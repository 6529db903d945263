"""Limits connections and shares them among sources, so that no source locks the others out.

While there is room everybody is let in, however many have one address: all clients of a reverse
proxy do. Once there is none, whoever comes from a source that has its equal share is turned away,
and any other takes the place of somebody: of one at rest while there is any, and of the source that
has most. Streams of events are shared by the same rule. Relies on nothing.
"""

from __future__ import annotations

from itertools import chain, islice
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable


class Evictable(Protocol):
    """A connection, or a stream of events."""

    @property
    def is_at_rest(self) -> bool:
        """Whether no request is under way."""


_Client = TypeVar("_Client", bound=Evictable)


class ConnectionLimit(Generic[_Client]):
    """So many places, and who has them."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._sources: dict[_Client, str] = {}
        self._by_source: dict[str, dict[_Client, None]] = {}

    @property
    def excess(self) -> int:
        """How many are too many: `make_room` is to be called soon."""
        return max(0, len(self._sources) - self.limit)

    def take(self, client: _Client, source: str) -> bool:
        """Let a newcomer in, if need be as one too many; False where its source has its share."""
        sources = len(self._by_source) + (source not in self._by_source)
        taken = len(self._by_source.get(source, ()))
        if len(self._sources) >= self.limit and taken >= self.limit // sources:
            return False
        self._sources[client] = source
        self._by_source.setdefault(source, {})[client] = None
        return True

    def leave(self, client: _Client) -> None:
        """Give a place back; harmless for who has none."""
        source = self._sources.pop(client, None)
        if source is None:
            return
        del self._by_source[source][client]
        if not self._by_source[source]:
            del self._by_source[source]

    def make_room(self) -> list[_Client]:
        """Free as many places as there are clients too many, and return who had them.

        Where nobody is at rest that takes milliseconds: once for all who come in one turn.
        """
        if not self.excess:
            return []
        return self._free(lambda client: client.is_at_rest) + self._free(lambda _client: True)

    def _free(self, may_go: Callable[[_Client], bool]) -> list[_Client]:
        share = self.limit // len(self._by_source)
        sources = sorted(self._by_source.values(), key=len, reverse=True)
        beyond = (islice(filter(may_go, one), max(0, len(one) - share)) for one in sources)
        leaving = list(islice(chain.from_iterable(beyond), self.excess))
        for client in leaving:
            self.leave(client)
        return leaving
