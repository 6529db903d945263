"""Detects that a read on the event loop has waited for the disk, so that later reads use a thread.

Every call to LMDB releases the GIL. If a row is in the page cache, passing the GIL between a thread
and a busy event loop costs several times as much as reading the row.
"""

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
    """Measures each read on the event loop."""

    def __init__(self) -> None:
        self._cold_until_s = 0.0

    @property
    def is_cold(self) -> bool:
        """True if a read has waited recently."""
        return monotonic() < self._cold_until_s

    def begin(self) -> None:
        """Start a series of reads. The caller must not await before its last `has_waited`."""
        self._began_s = monotonic()
        self._before = resource.getrusage(_THREAD)

    def has_waited(self) -> bool:
        """Return True if the read since `begin`, or since the previous call, has waited."""
        before, after, now_s = self._before, resource.getrusage(_THREAD), monotonic()
        took_s = now_s - self._began_s
        self._began_s = now_s
        self._before = after
        if after.ru_inblock > before.ru_inblock or after.ru_majflt > before.ru_majflt:
            self._cold_until_s = now_s + COLD_S
        elif took_s > BLOCKED_S and after.ru_nvcsw > before.ru_nvcsw:
            self._cold_until_s = now_s + min(COLD_S, _BACKOFF * took_s)
        return now_s < self._cold_until_s
