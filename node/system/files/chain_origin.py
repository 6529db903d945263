"""Detects a chain file that is a copy, as after unpacking it or moving it to another volume.

The file `chain-origin` has the inode and the birth time of the chain file on which the node last
ran. An overwrite in place, as by `cp -a OLD/. DIR`, keeps both values, but deletes no file. The
chain's directory therefore has one empty file `run-*`, which gets a new name at each start and
stop. A second such file has come from an older copy. The chain file's ctime cannot show an
overwrite, because a kubelet changes the owner and the mode of each file at a start.

A volume snapshot changes none of these values, so it cannot be detected.
"""

import ctypes
import os
import secrets
from pathlib import Path
from typing import Final

from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.paths import entries, exists

ORIGIN_FILE: Final = "chain-origin"
_RUN_FILES: Final = "run-*"
_AT_FDCWD: Final = -100
_STATX_BTIME: Final = 0x800
_STATX_BYTES: Final = 256
_BIRTH_TIME: Final = slice(80, 92)
"""The seconds and nanoseconds of `stx_btime` in `struct statx`."""


def is_copy(data_dir: Path, chain_dir: Path) -> bool:
    """Return True if the node last ran on another chain file, or on a newer one. Raises OSError."""
    try:
        saved = (data_dir / ORIGIN_FILE).read_bytes()
    except FileNotFoundError:
        return False
    return saved != _identity(chain_dir).encode() or len(entries(chain_dir, _RUN_FILES)) > 1


def save_origin(data_dir: Path, chain_dir: Path) -> None:
    """Record that the node runs on its present chain file. Raises OSError."""
    if not exists(data_dir / ORIGIN_FILE) or is_copy(data_dir, chain_dir):
        for file in entries(chain_dir, _RUN_FILES)[1:]:
            file.unlink(missing_ok=True)
        mark_run(chain_dir)
        write_atomically(data_dir / ORIGIN_FILE, _identity(chain_dir))


def mark_run(chain_dir: Path) -> None:
    """Rename the file `run-*`, so that every existing copy has another name. Raises OSError."""
    new = chain_dir / f"run-{secrets.token_hex(8)}"
    if files := entries(chain_dir, _RUN_FILES):
        files[0].rename(new)
    else:
        new.touch()
    sync_directory(chain_dir)


def _identity(chain_dir: Path) -> str:
    """Return the chain file's inode and birth time. ext4 reuses a deleted file's inode at once."""
    file = chain_dir / "data.mdb"
    status = ctypes.create_string_buffer(_STATX_BYTES)
    if statx := getattr(ctypes.CDLL(None), "statx", None):  # only Linux has it
        statx(_AT_FDCWD, os.fsencode(file), 0, _STATX_BTIME, status)
    return f"{file.stat().st_ino} {status.raw[_BIRTH_TIME].hex()}\n"
