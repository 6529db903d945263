"""Saves the state of a recovered node, as `recovery.json` in its data directory.

The marker records the losses that the operator did not accept, and whether the node is still
pending (`node.recovery.copies.guard`).
"""

from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.node.system.files.staged import write_atomically

MARKER_FILE: Final = "recovery.json"
COPY_SETTINGS: Final = ("backup_repository", "postgres_dsn")


class Marker(msgspec.Struct, frozen=True):
    """The state of the recovery at block `index`."""

    index: int
    copies: tuple[str, ...]
    """The settings of the copies whose loss the operator did not accept."""
    checks_members: bool = False
    """True unless the operator has accepted that the old members are in service."""
    is_active: bool = False


class _File(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored form. An active node lists its copies in `active_copies`, and not in `copies`."""

    index: int
    copies: tuple[str, ...]
    checks_members: bool = False
    active_copies: tuple[str, ...] | None = None
    checksum: str = ""
    """The SHA-256 of the other fields. Releases up to 0.12.0 omit it."""


def save_marker(data_dir: Path, marker: Marker) -> None:
    """Save the marker durably. A recovery must save it before its block. Raises OSError."""
    if marker.is_active:
        file = _File(marker.index, (), active_copies=marker.copies)
    else:
        file = _File(marker.index, marker.copies, marker.checks_members)
    file = msgspec.structs.replace(file, checksum=_checksum(file))
    write_atomically(data_dir / MARKER_FILE, msgspec.json.encode(file).decode() + "\n")


def load_marker(data_dir: Path, recovery_index: int) -> Marker:
    """Return a recovery's marker. It is active if missing, and accepts no loss if damaged."""
    missing = Marker(recovery_index, (), is_active=True)
    damaged = _File(recovery_index, COPY_SETTINGS, checks_members=True)
    try:
        file = msgspec.json.decode((data_dir / MARKER_FILE).read_bytes(), type=_File)
    except FileNotFoundError:
        return missing
    except OSError, ValueError:
        file = damaged
    if file.checksum not in {"", _checksum(file)}:
        file = damaged
    if not recovery_index or file.index != recovery_index:
        return missing
    if file.active_copies is not None:
        return Marker(file.index, file.active_copies, is_active=True)
    return Marker(file.index, file.copies, file.checks_members)


def activate_marker(data_dir: Path) -> bool:
    """Make a pending marker active. Return False if there is none. Raises OSError."""
    file = data_dir / MARKER_FILE
    try:
        marker = load_marker(data_dir, msgspec.json.decode(file.read_bytes(), type=_File).index)
    except FileNotFoundError:
        return False
    except ValueError:  # a node without the file is active too
        file.unlink()
        return True
    if not marker.is_active:
        save_marker(data_dir, msgspec.structs.replace(marker, is_active=True))
    return not marker.is_active


def _checksum(file: _File) -> str:
    return sha256(msgspec.json.encode(msgspec.structs.replace(file, checksum=""))).hexdigest()
