"""Creates directories and files atomically: build under a temporary name, sync, then rename.

An existing empty directory is filled in place, because it may be a mount point or the only place
the user can write to. Its entries are then renamed one by one, ending with the entry that marks the
directory as complete.

The next run deletes the leftovers of an interrupted run. A marker file shows that renaming had
begun. Without the marker, files next to the staging directory (such as a private key) belong to the
user and are never deleted. An flock on the staging directory excludes concurrent runs. Callers must
sync the files that they write.
"""

import fcntl
import os
import shutil
import stat
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.folder_lock import DataFolderInUseError
from bitnexus.storage.paths import exists, is_dir, is_symlink

PARTIAL_SUFFIX: Final = ".partial"
"""The suffix of a sibling staging directory, and the full name of a nested one."""
RESUMABLE: Final = "resumable"
"""The entry of a staging directory that outlasts a failed run. It is never installed."""
_MOVING: Final = ".moving"
"""The marker file that shows that some staged entries may already have been moved into place."""
_LOST_AND_FOUND: Final = "lost+found"
_OWNER_ONLY: Final = 0o700


class TargetExistsError(Exception):
    """The target path exists and is not empty. Nothing was changed."""


@contextmanager
def staged_directory(
    final: Path,
    *,
    contents: Collection[str],
    last: str | None = None,
    part: str | None = None,
    is_trial: bool = False,
) -> Iterator[Path]:
    """Yield a staging directory, which becomes `final` if the `with` block succeeds.

    `contents` lists the names that a run may create. A leftover staging directory with any other
    entry is not deleted. With `part`, only that subdirectory becomes `final`. With `last`, an
    existing `final` is filled in place and the entry named `last` is moved in last. Otherwise a
    single rename puts everything in place. With `is_trial`, the result is discarded.

    Raises:
        TargetExistsError: `final` is not empty, or the staging directory has unknown entries.
        DataFolderInUseError: another process is creating the same directory.
        OSError: the directory cannot be created.
    """
    final = Path(os.path.abspath(final))  # noqa: PTH100 - symlinks must not be resolved
    require_empty_directory(final, last=last)
    is_within = last is not None and is_dir(final)
    building = final / PARTIAL_SUFFIX if is_within else final.with_name(final.name + PARTIAL_SUFFIX)
    building.mkdir(mode=_OWNER_ONLY, parents=True, exist_ok=True)
    descriptor = os.open(building, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    is_done = False
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise DataFolderInUseError(building, "") from error
        if is_within and exists(building / _MOVING):
            # An interrupted run moved some entries into `final`: those missing from `building`.
            moved = set(contents) - {last} - names_in(building)
            _empty(final, moved, but=(PARTIAL_SUFFIX, _LOST_AND_FOUND))
            (building / _MOVING).unlink()
        _empty(building, contents, but=(RESUMABLE,))
        try:
            if is_within:
                _refuse_others(final)
            yield building
            if is_trial:
                return
            shutil.rmtree(building / RESUMABLE, ignore_errors=True)
            built = building if part is None else building / part
            for directory, _, _ in os.walk(built):
                sync_directory(Path(directory))
            if last is not None and is_within:
                _move_up(built, final, last)
            else:
                require_empty_directory(final)  # the rename replaces an empty directory
                built.rename(final)
                sync_directory(final.parent)
                is_done = part is None
        finally:
            if not is_done:
                _discard(building, contents)
    finally:
        os.close(descriptor)


def is_unfinished(directory: Path, *, last: str) -> bool:
    """Return True if an interrupted run left the directory without its `last` entry."""
    return is_dir(directory / PARTIAL_SUFFIX) and not exists(directory / last)


def require_empty_directory(directory: Path, *, last: str | None = None) -> None:
    """Raise TargetExistsError unless the path is missing or is an empty directory.

    With `last`, an unfinished directory and one that contains only lost+found count as empty.
    """
    if last is not None and is_unfinished(directory, last=last):
        return
    try:
        is_taken = any(directory.iterdir()) if last is None else bool(names_in(directory))
    except FileNotFoundError:
        return
    except NotADirectoryError:
        is_taken = True
    if is_taken:
        raise TargetExistsError(f"{directory} already exists; nothing was changed")


def names_in(directory: Path) -> set[str]:
    """Return the names in a directory, except lost+found. Raises OSError.

    Only root can read lost+found, so its contents are not checked.
    """
    return {entry.name for entry in directory.iterdir()} - {_LOST_AND_FOUND}


def _discard(building: Path, contents: Collection[str]) -> None:
    """Delete a staging directory, except for the work from which the next run can resume."""
    if exists(building / RESUMABLE):
        with suppress(OSError, TargetExistsError):
            _empty(building, contents, but=(RESUMABLE,))
    else:
        shutil.rmtree(building, ignore_errors=True)


def _empty(directory: Path, contents: Collection[str], *, but: Collection[str] = ()) -> None:
    """Delete the leftovers of an interrupted run, unless an entry is not in `contents`."""
    left = [entry for entry in directory.iterdir() if entry.name not in but]
    foreign = [entry.name for entry in left if entry.name not in contents]
    if foreign:
        raise TargetExistsError(
            f"{directory} contains an unexpected entry, {foreign[0]}; move it away"
        )
    for entry in left:
        if is_dir(entry) and not is_symlink(entry):
            shutil.rmtree(entry)
        else:
            entry.unlink()


def _refuse_others(final: Path) -> None:
    """Raise TargetExistsError if `final` contains anything except the staging directory."""
    if names_in(final) != {PARTIAL_SUFFIX}:
        raise TargetExistsError(f"{final} already exists; nothing was changed")


def _move_up(built: Path, final: Path, last: str) -> None:
    """Move the entries of `built` into `final` one by one, and roll back if a rename fails."""
    _refuse_others(final)
    names = [entry.name for entry in built.iterdir() if entry.name != last]
    with ExitStack() as undoing:
        mark = built / _MOVING
        mark.touch()
        undoing.callback(mark.unlink)
        sync_directory(built)  # the marker must be durable before any entry is moved
        for name in (*names, last):
            if name == last:
                sync_directory(final)  # the other entries must be durable before `last` is moved
            (built / name).rename(final / name)
            undoing.callback((final / name).rename, built / name)
        sync_directory(final)
        undoing.pop_all()


def write_atomically(file: Path, text: str) -> None:
    """Replace the contents of `file` atomically and durably. Raises OSError.

    The owner and mode are preserved, so a node can still read a file that root has rewritten.
    """
    new = file.with_name(f"{file.name}.new")
    with new.open("w", encoding="utf-8") as stream:
        if exists(file):
            before = file.stat()
            with suppress(PermissionError):  # only root can change the owner
                os.fchown(stream.fileno(), before.st_uid, before.st_gid)
            os.fchmod(stream.fileno(), stat.S_IMODE(before.st_mode))
        stream.write(text)
        stream.flush()
        os.fsync(stream.fileno())
    new.replace(file)
    sync_directory(file.parent)  # a power failure could otherwise undo the rename
