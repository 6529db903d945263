"""Fakes the wall clock and the disk of a node under test, through a shared mapped file.

The harness writes the file with `World`. This module starts a node that reads it:

    python -m bitnexus.cluster.chaos.world --world FILE --data-dir DIR

It patches `time.time_ns`, `os.statvfs` and durable writes, then runs `python -m bitnexus.node`, so
the node needs no test hooks. It assumes that aligned 64-bit writes are atomic.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, ParamSpec, Self, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

_NUMBERS: Final = struct.Struct("=qqq")
"""The clock offset in ns, the free bytes to report (-1: the real value), the sync delay in µs."""
_NO_LIMIT: Final = -1
_OPTION: Final = "--world"


class World:
    """The harness's handle for setting one node's clock offset, free disk space and sync delay."""

    def __init__(self, file: Path) -> None:
        """Create the file, with no clock offset and no disk limit."""
        self.file = file
        self.was_full = False
        """True if the free disk space has ever been limited."""
        file.write_bytes(_NUMBERS.pack(0, _NO_LIMIT, 0))
        self._map = _mapped(file)

    def step_clock(self, offset_s: float) -> None:
        self._map[0:8] = struct.pack("=q", round(offset_s * 1_000_000_000))

    def limit_free(self, free_bytes: int | None) -> None:
        """Limit the free disk space that the node observes. None removes the limit."""
        self.was_full |= free_bytes is not None
        self._map[8:16] = struct.pack("=q", _NO_LIMIT if free_bytes is None else free_bytes)

    def delay_syncs(self, change_s: float) -> None:
        """Add `change_s` to the delay of each sync, so that faults can overlap."""
        delay_us = _NUMBERS.unpack_from(self._map)[2] + round(change_s * 1_000_000)
        self._map[16:24] = struct.pack("=q", delay_us)

    def close(self) -> None:
        self._map.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def install_fakes(file: Path) -> None:
    """Patch this process's wall clock, free space and syncs to follow the values in `file`."""
    mapped = _mapped(file)
    true_time_ns, true_statvfs = time.time_ns, os.statvfs

    def time_ns() -> int:
        return true_time_ns() + int(_NUMBERS.unpack_from(mapped)[0])

    def statvfs(path: os.PathLike[str] | str | int) -> os.statvfs_result:
        disk = true_statvfs(path)
        free_bytes = int(_NUMBERS.unpack_from(mapped)[1])
        if free_bytes == _NO_LIMIT:
            return disk
        numbers = list(disk)
        numbers[3] = numbers[4] = min(disk.f_bavail, free_bytes // disk.f_frsize)
        return os.statvfs_result(numbers)

    def delayed(write: Callable[_Arguments, _Result], syncs: int) -> Callable[_Arguments, _Result]:
        def call(*arguments: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
            if delay_us := _NUMBERS.unpack_from(mapped)[2]:
                time.sleep(syncs * delay_us / 1_000_000)
            return write(*arguments, **options)

        return call

    time.time_ns = time_ns
    os.statvfs = statvfs  # type: ignore[assignment]  # covers the argument types that nodes use
    os.fsync = delayed(os.fsync, 1)
    from bitnexus.storage.lmdb.environment import Environment  # noqa: PLC0415 - after the clock is set

    # LMDB syncs in C, once for the data and once for the meta page.
    Environment.write = delayed(Environment.write, 2)  # type: ignore[method-assign]  # the fault


def _mapped(file: Path) -> mmap.mmap:
    with file.open("r+b") as stream:
        return mmap.mmap(stream.fileno(), _NUMBERS.size)


def main() -> int:
    """Run a node with the remaining arguments, and return its exit code."""
    if sys.argv[1:2] != [_OPTION]:
        sys.stderr.write(
            f"usage: python -m bitnexus.cluster.chaos.world {_OPTION} FILE --data-dir DIR\n"
        )
        return 2
    install_fakes(Path(sys.argv[2]))
    del sys.argv[1:3]
    # Import after patching, so that no module binds the real clock function.
    from bitnexus.node.__main__ import main as run  # noqa: PLC0415 - after the clock is set

    return run()


if __name__ == "__main__":
    sys.exit(main())
