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
FAST_S: Final = 0.000_05
"""A faster read has hardly delayed the event loop, so it is not worth a system call."""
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

    def begin(self, within_s: float) -> None:
        """Start a series of reads. The caller must not await before its last `must_stop`."""
        self._began_s = monotonic()
        self._ends_s = self._began_s + within_s
        self._before = resource.getrusage(_THREAD)

    def must_stop(self) -> bool:
        """Return True if the series has used its time, or if a read has waited."""
        now_s = monotonic()
        took_s = now_s - self._began_s
        self._began_s = now_s
        if took_s >= FAST_S:
            self._check_usage(now_s, took_s)
        return now_s > self._ends_s or now_s < self._cold_until_s

    def _check_usage(self, now_s: float, took_s: float) -> None:
        before = self._before
        after = self._before = resource.getrusage(_THREAD)
        if after.ru_inblock > before.ru_inblock or after.ru_majflt > before.ru_majflt:
            self._cold_until_s = now_s + COLD_S
        elif took_s > BLOCKED_S and after.ru_nvcsw > before.ru_nvcsw:
            self._cold_until_s = now_s + min(COLD_S, _BACKOFF * took_s)
