"""Limits a client's requests in flight, and distinguishes slow progress from silence.

A request that is sent again while it is queued or being transferred only adds to the congestion.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.node.client.lazy_imports import asyncio

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MAX_IN_FLIGHT: Final = 100
"""The limit on concurrent reads, and the separate limit on concurrent writes."""
_HEAD_BYTES: Final = 512
_HEAVY_BYTES: Final = 32 << 10
_SLOWEST_BYTES_PER_S: Final = 16 << 10
_PROGRESS_BYTES: Final = 1 << 10


class Traffic:
    """The requests that one client has in flight."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.read_slots = asyncio.Semaphore(MAX_IN_FLIGHT)
        self.write_slots = asyncio.Semaphore(MAX_IN_FLIGHT)

    def backlog_s(self) -> float:
        """Return the time that a slow link needs for the requests, or 0 if they are small."""
        return self.size_bytes / _SLOWEST_BYTES_PER_S if self.size_bytes >= _HEAVY_BYTES else 0.0


class Progress:
    """The progress of one request, which counts as in flight during a `with` block."""

    def __init__(
        self, traffic: Traffic, body_bytes: int, *, clock: Callable[[], float], left_s: float
    ) -> None:
        self._size_bytes = _HEAD_BYTES + body_bytes
        self._traffic, self._clock = traffic, clock
        self._began = clock()
        self._deadline = self._began + left_s
        self._backlog_s = 0.0
        self._uncounted_bytes = 0
        self._received_at = float("-inf")

    def __enter__(self) -> None:
        self._traffic.size_bytes += self._size_bytes

    def __exit__(self, *_: object) -> None:
        self._traffic.size_bytes -= self._size_bytes

    def note_received(self, size_bytes: int) -> None:
        """Record a part of the response. A trickle of single bytes does not count as progress."""
        self._uncounted_bytes += size_bytes
        if self._uncounted_bytes >= _PROGRESS_BYTES:
            self._uncounted_bytes, self._received_at = 0, self._clock()

    def silent_s(self) -> float:
        """Return the time since the response last made progress, which is infinite at first."""
        return self._clock() - self._received_at

    def may_be_in_backlog(self) -> bool:
        """Return True while the client's own backlog can explain that the response is late."""
        self._backlog_s = max(self._backlog_s, self._traffic.backlog_s())
        return self._clock() - self._began < self._backlog_s

    def overlap_s(self, attempt_s: float) -> float:
        """Return the time after which a silent attempt is overlapped by another attempt."""
        left_s = self._deadline - self._clock()
        silence_s = min(left_s, max(attempt_s, left_s / 2))
        return silence_s + min(self._traffic.backlog_s(), (left_s - silence_s) / 2)

    def extensions_s(self, attempt_s: float) -> Iterator[float]:
        """Yield the additional time for an attempt, each time that its timeout expires.

        Socket buffers hide the progress of an upload, so a backlog gets the time that a slow link
        needs. Half of the call's remaining time is kept for a retry.
        """
        if (extra_s := min(self._traffic.backlog_s(), (self._deadline - self._clock()) / 2)) > 0:
            yield extra_s
        while (extra_s := min(attempt_s - self.silent_s(), self._deadline - self._clock())) > 0:
            yield extra_s
