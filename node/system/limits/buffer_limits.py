"""Limits the total memory used to buffer large requests and unsent responses.

A client that announces a large body and sends it slowly would tie up memory that other clients
need. Each source therefore has a share of the budget (`ByteBudget`), and each large request has a
minimum rate (`is_too_slow`). Clients that do not read their responses are disconnected
(`unread_beyond`).
"""

import ipaddress
from collections import Counter
from collections.abc import Callable, Iterable
from math import inf
from typing import Final, Protocol

MIN_BYTES_PER_S: Final = 256 << 10
RATE_GRACE_S: Final = 2.0
"""How long a request may take before the minimum rate applies."""


class BufferedConnection(Protocol):
    """A connection that buffers responses until its client reads them."""

    unread_since: float | None
    """The time at which the client stopped reading, or None while it is reading."""

    @property
    def unsent_bytes(self) -> int:
        """The number of response bytes buffered for the client."""


class ByteBudget:
    """A memory budget with a limit per source. Waiting holders are served in FIFO order."""

    def __init__(self, limit_bytes: int, *, share_bytes: int) -> None:
        """Set the total limit and the per-source limit, which must exceed any single request."""
        self._limit_bytes = limit_bytes
        self._share_bytes = share_bytes
        self._held: dict[object, tuple[str, int]] = {}
        self._by_source: Counter[str] = Counter()
        self._waiting: dict[object, tuple[str, int, Callable[[], None]]] = {}
        self.used_bytes = 0

    def take(self, holder: object, source: str, size_bytes: int) -> bool:
        """Set a holder's reservation to `size_bytes`. Return False if that does not fit."""
        if not self._fits(holder, source, size_bytes):
            return False
        self._set(holder, source, size_bytes)
        return True

    def hold(
        self,
        holder: object,
        source: str,
        size_bytes: int,
        on_granted: Callable[[], None],
        *,
        kept_bytes: int = 0,
    ) -> bool:
        """Reserve memory, or return False, queue the request and call `on_granted` later.

        A repeated call keeps its position in the queue. While waiting, the holder retains at most
        `kept_bytes`, which it must be able to free without reserving more memory. Otherwise holders
        could deadlock.
        """
        held_bytes = self._held_bytes(holder)
        if size_bytes > held_bytes and (
            self._would_overtake(holder, source) or not self._fits(holder, source, size_bytes)
        ):
            self._waiting[holder] = (source, size_bytes, on_granted)
            self._set(holder, source, min(held_bytes, kept_bytes))
            self._serve()
            return holder not in self._waiting
        was_waiting = self._waiting.pop(holder, None) is not None
        self._set(holder, source, size_bytes)
        if was_waiting or size_bytes < held_bytes:
            self._serve()
        return True

    def leave(self, holder: object) -> None:
        """Release a holder's reservation and remove it from the queue."""
        self._waiting.pop(holder, None)
        self._set(holder, "", 0)
        self._serve()

    def _held_bytes(self, holder: object) -> int:
        return self._held[holder][1] if holder in self._held else 0

    def _would_overtake(self, holder: object, source: str) -> bool:
        """Return whether an earlier request in the queue has priority over `holder`.

        A request that waits for its own source's share does not block other sources.
        """
        for one, (first, size_bytes, _) in self._waiting.items():
            if one == holder:
                return False
            if first == source or self._by_source[first] + size_bytes <= self._share_bytes:
                return True
        return False

    def _fits(self, holder: object, source: str, size_bytes: int) -> bool:
        more = size_bytes - self._held_bytes(holder)
        if more <= 0:
            return True
        is_shared = self._by_source[source] + more <= self._share_bytes
        return is_shared and self.used_bytes + more <= self._limit_bytes

    def _set(self, holder: object, source: str, size_bytes: int) -> None:
        before, held_bytes = self._held.pop(holder, ("", 0))
        self._by_source[before] -= held_bytes
        if not self._by_source[before]:
            del self._by_source[before]
        self.used_bytes += size_bytes - held_bytes
        if size_bytes:
            self._held[holder] = source, size_bytes
            self._by_source[source] += size_bytes

    def _serve(self) -> None:
        """Grant queued requests in order, skipping sources that have used up their share."""
        passed_over: set[str] = set()
        for holder, (source, size_bytes, on_granted) in list(self._waiting.items()):
            if holder not in self._waiting or source in passed_over:
                continue  # Already granted, or queued behind a request from the same source.
            if self._fits(holder, source, size_bytes):
                del self._waiting[holder]
                self._set(holder, source, size_bytes)
                on_granted()
            elif self._by_source[source] + size_bytes <= self._share_bytes:
                return
            else:
                passed_over.add(source)


def is_too_slow(received_bytes: int, seconds: float) -> bool:
    """Return whether a large request is arriving below the minimum rate."""
    return received_bytes < MIN_BYTES_PER_S * (seconds - RATE_GRACE_S)


def source_of(host: str) -> str:
    """Return the key under which an IP address is limited: the IPv4 address or the IPv6 /64."""
    address = ipaddress.ip_address(host)
    if isinstance(address, ipaddress.IPv6Address):
        if address.ipv4_mapped is None:
            return address.packed[:8].hex()
        address = address.ipv4_mapped
    return str(address)


def unread_beyond[Connection: BufferedConnection](
    connections: Iterable[Connection], limit_bytes: int
) -> list[Connection]:
    """Return the connections to abort so that at most `limit_bytes` of responses stay buffered.

    The connections that have stalled longest come first. Choosing by size would penalize large
    responses that have only just started.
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
