"""Checks of paths that distinguish a missing file from a file that cannot be inspected.

The predicates of `Path` and `os.path` return False after any error, and `Path.glob` skips the
directory. A missing permission or a failing disk would then hide a saved alarm, a marker or a
store, and the caller would continue without it. These functions raise the OSError instead.
"""

import errno
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

_ABSENT: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})
"""The errors that prove that a path names no file."""


def exists(path: Path) -> bool:
    """Return whether `path` exists, following symbolic links. Raises OSError."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Return whether `path` is a regular file, following symbolic links. Raises OSError."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Return whether `path` is a directory, following symbolic links. Raises OSError."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_symlink(path: Path) -> bool:
    """Return whether `path` is a symbolic link. Raises OSError."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)


def entries(directory: Path, pattern: str) -> list[Path]:
    """Return the sorted entries whose names match `pattern`, or [] if there is no such directory.

    Raises OSError.
    """
    if not is_dir(directory):
        return []
    return sorted(entry for entry in directory.iterdir() if entry.match(pattern))


def in_subdirectories(directory: Path, name: str) -> list[Path]:
    """Return the sorted paths `directory/*/name` that exist. Raises OSError.

    A subdirectory that this user may not enter is skipped, because it may be `lost+found`.
    """
    found = []
    for entry in entries(directory, "*"):
        with suppress(PermissionError):
            if exists(entry / name):
                found.append(entry / name)
    return found


def _mode(path: Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file has a name with NUL
        return None
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise
