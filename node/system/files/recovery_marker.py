"""Saves the copies that a recovered node must check again, as `recovery.json` in its directory.

A copy can receive the old site's transactions after the recovery has read it. The marker names
the settings of the copies whose loss the operator did not accept.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.node.system.files.staged import write_atomically

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

MARKER_FILE: Final = "recovery.json"
_ALL_COPIES: Final = ("backup_repository", "postgres_dsn")


class _Marker(msgspec.Struct, frozen=True):
    index: int
    copies: tuple[str, ...]


def save_marker(data_dir: Path, recovery_index: int, copies: Collection[str]) -> None:
    """Save the marker durably. Call this before the recovery block is saved. Raises OSError."""
    content = msgspec.json.encode(_Marker(recovery_index, tuple(copies)))
    write_atomically(data_dir / MARKER_FILE, content.decode() + "\n")


def marked_copies(data_dir: Path, recovery_index: int) -> tuple[str, ...]:
    """Return the copies that are marked for a recovery, or all copies if the file is unreadable."""
    try:
        marker = msgspec.json.decode((data_dir / MARKER_FILE).read_bytes(), type=_Marker)
    except FileNotFoundError:
        return ()
    except (OSError, ValueError):
        return _ALL_COPIES if recovery_index else ()
    return marker.copies if marker.index == recovery_index else ()
