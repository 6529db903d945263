"""Limits the memory that all connections hold in large requests and unread answers.

What is not yet whole, or not yet answered, is held in memory, and whoever announces much and sends
it slowly would hold it for others in vain. So a share belongs to each source (`source_of`), and a
least rate (`is_too_slow`) to each request. Of those who do not read their answers some are cut off
(`unread_beyond`). Relies on nothing.
"""

from __future__ import annotations

import ipaddress
from collections import Counter
from math import inf
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

LEAST_BYTES_PER_S: Final = 256 << 10
RATE_GRACE_S: Final = 2.0
"""How long a request may be on its way before its rate counts."""


class BufferedConnection(Protocol):
    """A connection whose client reads its answers, or does not."""

    unread_since: float | None
    """When the client stopped reading; None while it reads."""

    @property
    def unsent_bytes(self) -> int:
        """What waits for the client."""


_Connection = TypeVar("_Connection", bound=BufferedConnection)


class ByteBudget:
    """So many bytes, given in the order of asking."""

    def __init__(self, limit_bytes: int, *, share_bytes: int) -> None:
        """`limit_bytes` for all, and `share_bytes` for one source; any one request needs less."""
        self._limit_bytes = limit_bytes
        self._share_bytes = share_bytes
        self._held: dict[object, tuple[str, int]] = {}
        self._by_source: Counter[str] = Counter()
        self._waiting: dict[object, tuple[str, int, Callable[[], None]]] = {}
        self.used_bytes = 0

    def take(self, who: object, source: str, size_bytes: int) -> bool:
        """Holds so much for `who` instead of what it held; False, and as before: no room now."""
        if not self._fits(who, source, size_bytes):
            return False
        self._set(who, source, size_bytes)
        return True

    def hold(
        self,
        who: object,
        source: str,
        size_bytes: int,
        on_room: Callable[[], None],
        *,
        kept_bytes: int = 0,
    ) -> bool:
        """As `take`; False: later, by a call of `on_room`, and in the place of its first asking.

        Until then it keeps `kept_bytes` of what it held, which must come free without more room:
        else those who hold some and want more would wait for each other.
        """
        held_bytes = self._held_bytes(who)
        if size_bytes > held_bytes and (
            self._would_overtake(who, source) or not self._fits(who, source, size_bytes)
        ):
            self._waiting[who] = (source, size_bytes, on_room)
            self._set(who, source, min(held_bytes, kept_bytes))
            self._serve()
            return who not in self._waiting
        was_waiting = self._waiting.pop(who, None) is not None
        self._set(who, source, size_bytes)
        if was_waiting or size_bytes < held_bytes:
            self._serve()
        return True

    def leave(self, who: object) -> None:
        """`who` needs nothing any more."""
        self._waiting.pop(who, None)
        self._set(who, "", 0)
        self._serve()

    def _held_bytes(self, who: object) -> int:
        return self._held[who][1] if who in self._held else 0

    def _would_overtake(self, who: object, source: str) -> bool:
        """Whether somebody waits before `who`, or before a newcomer, of that source.

        Who waits for its own source's share is overtaken by other sources.
        """
        for one, (first, size_bytes, _) in self._waiting.items():
            if one == who:
                return False
            if first == source or self._by_source[first] + size_bytes <= self._share_bytes:
                return True
        return False

    def _fits(self, who: object, source: str, size_bytes: int) -> bool:
        more = size_bytes - self._held_bytes(who)
        if more <= 0:
            return True
        is_shared = self._by_source[source] + more <= self._share_bytes
        return is_shared and self.used_bytes + more <= self._limit_bytes

    def _set(self, who: object, source: str, size_bytes: int) -> None:
        before, held_bytes = self._held.pop(who, ("", 0))
        self._by_source[before] -= held_bytes
        if not self._by_source[before]:
            del self._by_source[before]
        self.used_bytes += size_bytes - held_bytes
        if size_bytes:
            self._held[who] = source, size_bytes
            self._by_source[source] += size_bytes

    def _serve(self) -> None:
        """Gives room to those who wait, in their order, but for sources that have their share."""
        passed_over: set[str] = set()
        for who, (source, size_bytes, on_room) in list(self._waiting.items()):
            if who not in self._waiting or source in passed_over:
                continue  # served meanwhile, by what an earlier one did; or not first of its source
            if self._fits(who, source, size_bytes):
                del self._waiting[who]
                self._set(who, source, size_bytes)
                on_room()
            elif self._by_source[source] + size_bytes <= self._share_bytes:
                return
            else:
                passed_over.add(source)


def is_too_slow(received_bytes: int, seconds: float) -> bool:
    """Whether a large request, of which so much has come in that time, holds its room in vain."""
    return received_bytes < LEAST_BYTES_PER_S * (seconds - RATE_GRACE_S)


def source_of(host: str) -> str:
    """What counts as one source: an IPv4 address, or an IPv6 network of 64 bits."""
    address = ipaddress.ip_address(host)
    if isinstance(address, ipaddress.IPv6Address):
        if address.ipv4_mapped is None:
            return address.packed[:8].hex()
        address = address.ipv4_mapped
    return str(address)


def unread_beyond(connections: Iterable[_Connection], limit_bytes: int) -> list[_Connection]:
    """Return whom to cut off so that no more than `limit_bytes` of answers wait in all.

    Who has read nothing for longest goes first. Whoever has most would be the wrong one: a large
    answer that has just begun to leave.
    """
    unsent = {one: size for one in connections if (size := one.unsent_bytes)}
    total = sum(unsent.values())
    found = []
    for connection in sorted(unsent, key=lambda one: one.unread_since or inf):
        if total <= limit_bytes:
            break
        total -= unsent[connection]
        found.append(connection)
    return found
