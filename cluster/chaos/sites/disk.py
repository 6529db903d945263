"""Controls the disk of a node under test: hangs and fails its syncs, and damages its LMDB files.

The node's processes preload `_disk.c`, which logs their unsynced pages and reads a shared file that
`Disk` writes. A patch in Python would see neither LMDB's syncs nor the child processes.
"""

import asyncio
import ctypes
import fcntl
import mmap
import os
import signal
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum, unique
from importlib.util import find_spec
from pathlib import Path
from random import Random
from typing import Final

from bitnexus.cluster.local.process import send_signal
from bitnexus.storage.paths import exists

_SPEC: Final = find_spec(f"{__package__}._disk")
LIBRARY: Final = None if _SPEC is None else Path(str(_SPEC.origin))
"""None if the package was installed from source without a compiler."""
NO_LIBRARY: Final = (
    "this installation lacks the C library for storage faults (it needs a wheel or a compiler)"
)
_RECORD: Final = struct.Struct("=qq4096s")
"""An entry of the undo log: a page's offset, the file's size and the page before a write."""
_FLOCK: Final = struct.Struct("hhqqi4x")
_POLL_S: Final = 0.01


@unique
class Store(IntEnum):
    CHAIN = 0
    INDEX = 1
    """The index and the date index."""


class _Control(ctypes.Structure):
    _fields_ = (
        ("hung", ctypes.c_int64),
        ("off", ctypes.c_int64),
        ("syncs_hung", ctypes.c_int64),
        ("armed", ctypes.c_int64 * len(Store)),
        ("failed", ctypes.c_int64 * len(Store)),
        ("retried", ctypes.c_int64),
    )


class Disk:
    """The harness's handle for one node's disk. Its faults may overlap."""

    def __init__(self, file: Path) -> None:
        """Create the control file. The handle of an earlier node keeps its own file."""
        self._file = file.absolute()
        file.unlink(missing_ok=True)
        file.write_bytes(bytes(_Control()))
        with file.open("r+b") as stream:
            self._control = _Control.from_buffer(mmap.mmap(stream.fileno(), 0))
        self._failing: Counter[Store] = Counter()
        self._failed_at_exit = 0

    def command_prefix(self) -> tuple[str, ...]:
        """Return the start of a command that loads the library, also in its child processes."""
        if LIBRARY is None:
            return ()
        # LD_PRELOAD cannot hold a path with a space. The user's libraries stay first.
        added = {"LD_LIBRARY_PATH": str(LIBRARY.parent), "LD_PRELOAD": LIBRARY.name}
        variables = (
            f"{name}={':'.join(filter(None, (os.environ.get(name), value)))}"
            for name, value in added.items()
        )
        return "/usr/bin/env", *variables, f"BITNEXUS_CHAOS_DISK={self._file}"

    def any_pid(self) -> int | None:
        """Return the id of a process that has loaded the library for this disk, if there is one."""
        with self._file.open("rb") as stream:
            found = fcntl.fcntl(stream, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
        kind, *_, pid = _FLOCK.unpack(found)
        return None if kind == fcntl.F_UNLCK else int(pid)

    @property
    def syncs_hung(self) -> int:
        """The number of syncs that have had to wait so far."""
        return int(self._control.syncs_hung)

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """Block every sync that begins in this context."""
        self._control.hung += 1
        try:
            yield
        finally:
            self._control.hung -= 1

    @contextmanager
    def powered_off(self) -> Iterator[None]:
        """Kill every process that starts in this context."""
        self._control.off += 1
        try:
            yield
        finally:
            self._control.off -= 1

    async def kill_processes(self) -> None:
        """Kill all processes that use the disk, and wait until none can write to it."""
        while (pid := self.any_pid()) is not None:
            assert pid > 0, "the nodes run in the harness's pid namespace"
            send_signal(pid, signal.SIGKILL)
            await asyncio.sleep(_POLL_S)

    def syncs_failed(self, store: Store) -> int:
        """Return the number of the store's syncs that have failed so far."""
        return int(self._control.failed[store])

    @property
    def has_ignored_failure(self) -> bool:
        """True if a process has synced the chain again after such a sync had failed in it."""
        return bool(self._control.retried)

    @contextmanager
    def failing(self, store: Store) -> Iterator[None]:
        """Fail the store's next sync, if it begins in this context."""
        self._failing[store] += 1
        self._control.armed[store] = 1
        try:
            yield
        finally:
            self._failing[store] -= 1
            if not self._failing[store]:
                self._control.armed[store] = 0

    @property
    def expects_exit(self) -> bool:
        """True if a sync has failed since the node's last exit."""
        return sum(map(self.syncs_failed, Store)) > self._failed_at_exit

    def note_exit(self) -> bool:
        """Record an exit of the node. Return True if a sync has failed since its previous exit."""
        was_expected = self.expects_exit
        self._failed_at_exit = sum(map(self.syncs_failed, Store))
        return was_expected


def lose_unsynced(data_dir: Path, random: Random) -> int:
    """Lose all unsynced pages of each file or a random part of them, and return their number."""
    lost = 0
    for log in sorted(data_dir.rglob("data.mdb.undo")):
        raw, data = log.read_bytes(), log.with_suffix("")
        log.unlink()
        records = list(_RECORD.iter_unpack(raw[: len(raw) - len(raw) % _RECORD.size]))
        if not records or not exists(data):  # the node may have been deleting the store
            continue
        versions: dict[int, list[bytes]] = {}
        for offset, _, page in records:
            versions.setdefault(offset, []).append(page)
        is_total = random.getrandbits(1)
        with data.open("r+b") as file:
            for offset, pages in versions.items():
                if is_total or random.getrandbits(1):
                    file.seek(offset)
                    file.write(pages[0] if is_total else random.choice(pages))
                    lost += 1
            if is_total:
                file.truncate(records[0][1])
    return lost


def flip_bits(data_dir: Path, random: Random, count: int) -> dict[str, list[int]]:
    """Flip `count` random bits in each LMDB file, and return their positions by store."""
    flipped = {}
    for file in sorted(data_dir.rglob("data.mdb")):
        bits = range(file.stat().st_size * 8)
        flipped[file.parent.name] = chosen = random.sample(bits, min(count, len(bits)))
        with file.open("r+b") as stream:
            for bit in chosen:
                stream.seek(bit // 8)
                (byte,) = stream.read(1)
                stream.seek(bit // 8)
                stream.write(bytes([byte ^ 1 << bit % 8]))
    return flipped
