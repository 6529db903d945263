"""Has the C library keep freed memory for the next block, where it would return it to the kernel.

A node and its index process allocate and free some megabytes with each batch. By default glibc
unmaps them at once, and the kernel must clear and map each page again: that is a tenth of what
batches cost. It is a setting of the whole process, so a node within an application leaves it alone.
Relies on `mallopt(3)`; with another C library nothing is done.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

KEPT_BYTES: Final = 32 << 20
"""So much free memory at the end of a heap stays with the process."""
MAPPED_BYTES: Final = 8 << 20
"""From this size on an allocation is mapped by itself, and unmapped when it is freed."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def keep_freed_memory() -> None:
    """Set glibc's two thresholds, unless the operator has tuned its allocator."""
    is_tuned = "glibc.malloc" in os.environ.get("GLIBC_TUNABLES", "") or any(
        f"MALLOC_{name}_THRESHOLD_" in os.environ for name in ("TRIM", "MMAP")
    )
    library = ctypes.CDLL(None)
    if not is_tuned and hasattr(library, "gnu_get_libc_version"):
        library.mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)
        library.mallopt(_M_MMAP_THRESHOLD, MAPPED_BYTES)
