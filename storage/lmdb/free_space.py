"""Checks the free disk space before a write."""

import os
from pathlib import Path

from bitnexus.storage.errors import NoSpaceError, StorageFailedError


def free_bytes_at(directory: Path) -> int:
    """Return the bytes available to non-root users in `directory`. Raises StorageFailedError."""
    try:
        disk = os.statvfs(directory)
    except OSError as error:
        raise StorageFailedError(directory, error) from error
    return disk.f_bavail * disk.f_frsize


def check_free(path: Path, needed_bytes: int, *, directory: Path, purpose: str = "") -> None:
    """Raise NoSpaceError for `path` if `directory` has less than `needed_bytes` free.

    Raises StorageFailedError if the free space cannot be determined.
    """
    free_bytes = free_bytes_at(directory)
    if free_bytes < needed_bytes:
        raise NoSpaceError(path, free_bytes=free_bytes, needed_bytes=needed_bytes, purpose=purpose)
