"""Makes directory entries durable. The client imports this module, so it needs no `fcntl`."""

import os
from pathlib import Path


def sync_directory(directory: Path) -> None:
    """Fsync a directory so that its entries are durable. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
