"""Works around LMDB process id collisions by rerunning a command in a child process.

Each LMDB reader locks the byte of the lock file whose offset is its process id. If two containers
share a volume, both may run as process 1, and the second cannot open the store. A child process has
a different id. The `struct flock` layout used here is that of Linux.
"""

import fcntl
import os
import signal
import struct
import subprocess
import sys
from pathlib import Path
from types import FrameType
from typing import Final

from bitnexus.storage.errors import StorageFailedError

_LOCK_FILE: Final = "lock.mdb"
_RECORD: Final = struct.Struct("hhqqi4x")
"""`struct flock`: type, whence, start, length and owner's process id."""


def is_process_id_taken(error: BaseException | None) -> bool:
    """Return True if `error` occurred because another reader has the same process id.

    Call this only after the command has ended, because the check drops this process's locks.
    """
    while error is not None and not isinstance(error, StorageFailedError):
        error = error.__cause__
    return error is not None and _is_locked(error.path / _LOCK_FILE, os.getpid())


def run_in_child() -> int:
    """Rerun this process's command line in a child process and return its exit code."""
    command = [sys.executable, *sys.orig_argv[1:]]
    with subprocess.Popen(command) as child:  # noqa: S603 - this process's own command line

        def forward(number: int, _frame: FrameType | None) -> None:
            child.send_signal(number)

        for number in (signal.SIGHUP, signal.SIGTERM):
            signal.signal(number, forward)
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the terminal also sends it to the child
        code = child.wait()
    return code if code >= 0 else 128 - code


def _is_locked(file: Path, byte: int) -> bool:
    """Return True if another process holds a lock on this byte of the file."""
    request = _RECORD.pack(fcntl.F_WRLCK, os.SEEK_SET, byte, 1, 0)
    try:
        with file.open("rb") as stream:
            found = fcntl.fcntl(stream, fcntl.F_GETLK, request)
    except OSError:
        return False
    return bool(_RECORD.unpack(found)[0] != fcntl.F_UNLCK)
