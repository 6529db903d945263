"""Tunes glibc's malloc to keep freed memory instead of returning it to the kernel.

Each batch allocates and frees several megabytes. By default glibc unmaps them immediately, and
faulting the pages in again costs a tenth of the batch time. `mallopt(3)` affects the whole process,
so an embedded node does not call it. Other C libraries are left unchanged.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

KEPT_BYTES: Final = 32 << 20
"""The amount of free memory at the top of the heap that the process keeps."""
MAPPED_BYTES: Final = 8 << 20
"""Allocations of at least this size use mmap and are unmapped when freed."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def keep_freed_memory() -> None:
    """Set glibc's trim and mmap thresholds, unless the operator has tuned the allocator."""
    is_tuned = "glibc.malloc" in os.environ.get("GLIBC_TUNABLES", "") or any(
        f"MALLOC_{name}_THRESHOLD_" in os.environ for name in ("TRIM", "MMAP")
    )
    library = ctypes.CDLL(None)
    if not is_tuned and hasattr(library, "gnu_get_libc_version"):
        library.mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)
        library.mallopt(_M_MMAP_THRESHOLD, MAPPED_BYTES)


def release_freed_memory() -> None:
    """Return the free pages within glibc's heaps to the kernel."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))
