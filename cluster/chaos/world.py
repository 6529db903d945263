"""Fakes the wall clock and free disk space of a node under test, through a shared mapped file.

A process of its own would take these from the kernel, which tells all processes the same. `World`
is the harness's side; `obey` the node's, called here before anything else of the node runs:

    python -m bitnexus.cluster.chaos.world --world FILE --data-dir DIR

Everything else is `python -m bitnexus.node`. `bitnexus node run` knows nothing of this. Relies on
mmap, and on a machine that writes aligned 64-bit numbers in one piece.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
import time
from pathlib import Path
from typing import Final, Self

_NUMBERS: Final = struct.Struct("=qq")
"""By how much the wall clock is off, in nanoseconds; how many bytes are free, -1 for the truth."""
_TRUTH: Final = -1
_OPTION: Final = "--world"


class World:
    """The harness's side of one node's file."""

    def __init__(self, file: Path) -> None:
        """Make the file: the clock is right, and the disk as free as it is."""
        self.file = file
        self.was_full = False
        """Whether the disk has ever had less room than it has."""
        file.write_bytes(_NUMBERS.pack(0, _TRUTH))
        self._map = _mapped(file)

    def step_clock(self, offset_s: float) -> None:
        self._map[0:8] = struct.pack("=q", round(offset_s * 1_000_000_000))

    def limit_free(self, free_bytes: int | None) -> None:
        """From now on the disk has so much room as far as the node knows; None: as it is."""
        self.was_full |= free_bytes is not None
        self._map[8:16] = struct.pack("=q", _TRUTH if free_bytes is None else free_bytes)

    def close(self) -> None:
        self._map.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def obey(file: Path) -> None:
    """Have this process believe what the file says, from now on and for ever."""
    told = _mapped(file)
    true_time_ns, true_statvfs = time.time_ns, os.statvfs

    def time_ns() -> int:
        return true_time_ns() + int(_NUMBERS.unpack_from(told)[0])

    def statvfs(path: os.PathLike[str] | str | int) -> os.statvfs_result:
        disk = true_statvfs(path)
        free_bytes = int(_NUMBERS.unpack_from(told)[1])
        if free_bytes == _TRUTH:
            return disk
        numbers = list(disk)
        numbers[3] = numbers[4] = min(disk.f_bavail, free_bytes // disk.f_frsize)
        return os.statvfs_result(numbers)

    time.time_ns = time_ns
    os.statvfs = statvfs  # type: ignore[assignment]  # the same for every path this program asks for


def _mapped(file: Path) -> mmap.mmap:
    with file.open("r+b") as stream:
        return mmap.mmap(stream.fileno(), _NUMBERS.size)


def main() -> int:
    """Run the node of the remaining arguments and return its exit code."""
    if sys.argv[1:2] != [_OPTION]:
        sys.stderr.write(
            f"usage: python -m bitnexus.cluster.chaos.world {_OPTION} FILE --data-dir DIR\n"
        )
        return 2
    obey(Path(sys.argv[2]))
    del sys.argv[1:3]
    # After it, so that nothing keeps the true clock under a name of its own.
    from bitnexus.node.__main__ import main as run  # noqa: PLC0415 - after the clock is set

    return run()


if __name__ == "__main__":
    sys.exit(main())
