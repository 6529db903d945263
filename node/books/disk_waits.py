"""Detects that a read on the event loop has waited for the disk, so that later reads use a thread.

Every call to LMDB releases the GIL. If a row is in the page cache, passing the GIL between a thread
and a busy event loop costs several times as much as reading the row.
"""

from __future__ import annotations

import resource
from time import monotonic
from typing import Final

COLD_S: Final = 1.0
"""How long rows are read on a thread after the event loop has waited for the disk."""
BLOCKED_S: Final = 0.005
"""A read that slept and took longer has waited too, such as for the lock of another reader."""
_BACKOFF: Final = 10
"""Rows then use a thread for only this multiple of the wait, because the GIL can cause it too."""
_THREAD: Final[int] = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)  # macOS lacks it


class DiskWaits:
    """A context manager around each read on the event loop. Its block must not await."""

    def __init__(self) -> None:
        self._cold_until_s = 0.0

    @property
    def is_cold(self) -> bool:
        """True if a read has waited recently."""
        return monotonic() < self._cold_until_s

    def __enter__(self) -> None:
        self._began_s, self._before = monotonic(), resource.getrusage(_THREAD)

    def __exit__(self, *_: object) -> None:
        before, after, now_s = self._before, resource.getrusage(_THREAD), monotonic()
        took_s = now_s - self._began_s
        if after.ru_inblock > before.ru_inblock or after.ru_majflt > before.ru_majflt:
            self._cold_until_s = now_s + COLD_S
        elif after.ru_nvcsw > before.ru_nvcsw and took_s > BLOCKED_S:
            self._cold_until_s = now_s + min(COLD_S, _BACKOFF * took_s)
