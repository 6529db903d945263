"""Detects a chain file that is a copy, as after unpacking it or moving it to another volume.

The file `chain-origin` has the inode and the birth time of the chain file on which the node last
ran. A volume snapshot and an overwrite in place keep both values, so they cannot be detected.
"""

import ctypes
import os
from pathlib import Path
from typing import Final

from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.paths import exists

ORIGIN_FILE: Final = "chain-origin"
_AT_FDCWD: Final = -100
_STATX_BTIME: Final = 0x800
_STATX_BYTES: Final = 256
_BIRTH_TIME: Final = slice(80, 92)
"""The seconds and nanoseconds of `stx_btime` in `struct statx`."""


def is_copy(data_dir: Path, chain_dir: Path) -> bool:
    """Return True if the node last ran on another chain file. Raises OSError."""
    try:
        saved = (data_dir / ORIGIN_FILE).read_bytes()
    except FileNotFoundError:
        return False
    return saved != _identity(chain_dir).encode()


def save_origin(data_dir: Path, chain_dir: Path) -> None:
    """Record that the node runs on its present chain file. Raises OSError."""
    if not exists(data_dir / ORIGIN_FILE) or is_copy(data_dir, chain_dir):
        write_atomically(data_dir / ORIGIN_FILE, _identity(chain_dir))


def _identity(chain_dir: Path) -> str:
    """Return the chain file's inode and birth time. ext4 reuses a deleted file's inode at once."""
    file = chain_dir / "data.mdb"
    status = ctypes.create_string_buffer(_STATX_BYTES)
    if statx := getattr(ctypes.CDLL(None), "statx", None):  # only Linux has it
        statx(_AT_FDCWD, os.fsencode(file), 0, _STATX_BTIME, status)
    return f"{file.stat().st_ino} {status.raw[_BIRTH_TIME].hex()}\n"
