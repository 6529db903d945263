"""An exclusive lock on a data directory, implemented with flock.

The kernel releases the lock when the process exits, so a leftover lock file is harmless. The file
contains the owner's process id only for use in error messages.
"""

import contextlib
import fcntl
import os
from pathlib import Path
from typing import Self

from bitnexus.consensus.errors import PicklableError

_OWNER_ONLY = 0o600


class DataFolderInUseError(PicklableError, RuntimeError):
    """Another process has locked the directory. `owner` is its process id, or "" if unknown."""

    def __init__(self, folder: Path, owner: str) -> None:
        by = f"process {owner}" if owner else "another process"
        super().__init__(f"{folder} is in use by {by}")
        self.folder = folder
        self.owner = owner


class DirectoryLock:
    """An exclusive lock on a directory's lock file. Also usable as a context manager."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._descriptor: int | None = None

    def take(self) -> None:
        """Acquire the lock without blocking.

        Raises:
            DataFolderInUseError: another process, or another lock in this process, holds it.
            OSError: the lock file cannot be created.
        """
        assert self._descriptor is None, "the lock is not reentrant"
        descriptor = os.open(self._file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _OWNER_ONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            owner = os.read(descriptor, 32).decode("ascii", "replace").strip()
            os.close(descriptor)
            raise DataFolderInUseError(self._file.parent, owner) from error
        self._descriptor = descriptor
        with contextlib.suppress(OSError):  # a full disk must not prevent a node from starting
            os.ftruncate(descriptor, 0)
            os.write(descriptor, f"{os.getpid()}\n".encode("ascii"))

    def release(self) -> None:
        """Release the lock if it is held."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def __enter__(self) -> Self:
        self.take()
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
