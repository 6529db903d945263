"""Tests that a disk still accepts writes by writing and syncing a small temporary file.

The file has no name, so the operating system deletes it when it is closed.
"""

from __future__ import annotations

import tempfile
import time
from os import fsync
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

_PAGE: Final = bytes(4096)


def sync_time_us(directory: Path) -> int:
    """Return the time to fsync one page in `directory`. Raises OSError."""
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(_PAGE)
        start_ns = time.monotonic_ns()
        fsync(file.fileno())
        return (time.monotonic_ns() - start_ns) // 1_000
