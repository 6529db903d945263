"""Tests that a disk still accepts writes by writing and syncing a small temporary file.

The file has no name, so the operating system deletes it when it is closed.
"""

import tempfile
import time
from os import fsync
from pathlib import Path
from typing import Final

_PAGE: Final = bytes(4096)


def sync_time_us(directory: Path) -> int:
    """Return the time to fsync one page in `directory`. Raises OSError."""
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(_PAGE)
        start_ns = time.monotonic_ns()
        fsync(file.fileno())
        return (time.monotonic_ns() - start_ns) // 1_000
