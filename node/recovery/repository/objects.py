"""The storage under a repository: named objects that are created once and never changed."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol

from bitnexus.node.recovery.repository.errors import RepositoryUnavailableError
from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.staged import PARTIAL_SUFFIX, names_in
from bitnexus.storage.paths import exists, is_dir, is_file, is_symlink

MAX_OBJECT_BYTES: Final = 16 << 20
"""The size limit of an object, before and after decompression."""
_OWNER_ONLY: Final = 0o700


class Objects(Protocol):
    """An object store. Every method is thread-safe and may raise RepositoryUnavailableError."""

    def is_unreachable(self) -> bool:
        """Return True if a connection fails now, which the other methods would retry."""
        ...

    def names(self, directory: str, after: str = "") -> Iterator[str]:
        """Yield the full names under `directory` that sort after `after`, lazily.

        Most stores yield them in ascending order, but some do not.
        """
        ...

    def read(self, name: str) -> bytes | None:
        """Return an object, or None if it does not exist. Reading stops after the size limit."""
        ...

    def create(self, name: str, content: bytes) -> bool:
        """Create an object atomically and durably. Return False if the name is taken."""
        ...


class DirectoryObjects:
    """Stores objects as files. The file system must support hard links."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def is_unreachable(self) -> bool:
        """Return False, because a directory needs no connection."""
        return False

    def names(self, directory: str, after: str = "") -> Iterator[str]:
        """Yield the names of the files under `directory` in order, except unfinished files."""
        with self._errors():
            try:
                entries = sorted(names_in(self._root / directory))
            except FileNotFoundError:
                if is_symlink(self._root / directory):  # its volume may not be mounted
                    raise
                return
            for entry in entries:
                name = f"{directory}/{entry}".removeprefix("/")
                if name <= after and not after.startswith(f"{name}/"):
                    continue
                path = self._root / name
                # An entry that cannot be inspected may be a directory, whose listing then fails.
                if is_dir(path) or not (path.suffix or is_file(path)):
                    yield from self.names(name, after)
                elif not entry.endswith(PARTIAL_SUFFIX):
                    yield name

    def read(self, name: str) -> bytes | None:
        """Return a file's contents, or None if it is missing. The root's parent must exist."""
        with self._errors():
            try:
                with (self._root / name).open("rb") as file:
                    return file.read(min(os.fstat(file.fileno()).st_size, MAX_OBJECT_BYTES + 1))
            except FileNotFoundError:
                if exists(self._root.parent):
                    return None
        raise RepositoryUnavailableError(
            f"{self._root}: the parent directory does not exist. Mount or create it"
        )

    def create(self, name: str, content: bytes) -> bool:
        """Write a temporary file, then link it to `name`. Unlike a rename, a link never replaces.

        The parent of the root is not created, so an unmounted volume causes an error.
        """
        final = self._root / name
        partial = final.with_name(f"{secrets.token_hex(8)}{PARTIAL_SUFFIX}")
        directories = final.parents[: name.count("/") + 1]
        with self._errors():
            for directory in reversed(directories):
                directory.mkdir(
                    mode=_OWNER_ONLY if directory == self._root else 0o777, exist_ok=True
                )
            try:
                with partial.open("xb") as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                os.link(partial, final)
            except FileExistsError:
                is_created = False
            else:
                is_created = True
            finally:
                partial.unlink(missing_ok=True)
            # Also sync a concurrent writer's file, because the caller's next object depends on it.
            for directory in directories:
                sync_directory(directory)
            if final.parent == self._root and os.access(self._root.parent, os.R_OK):
                sync_directory(self._root.parent)
        return is_created

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            detail = f"{error.filename or self._root}: {error.strerror or error}"
            raise RepositoryUnavailableError(detail) from error
