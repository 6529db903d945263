"""Saves the alarms that must outlast a restart, as `alarms/CODE` in the data directory.

A restart can remove the evidence of a lost or conflicting block without repairing the chain. Only
an operator or a forced recovery deletes these files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.staged import write_atomically

if TYPE_CHECKING:
    from pathlib import Path

ALARMS_DIRECTORY: Final = "alarms"
HALTING_CODES: Final = ("CORRUPT", "ROLLEDBACK")
"""The saved alarms that keep a node out of consensus."""
SAVED_CODES: Final = (*HALTING_CODES, "INDEXAHEAD")


def save_alarm(data_dir: Path, alarm: str) -> None:
    """Save an alarm durably if it is the first with one of `SAVED_CODES`. Raises OSError."""
    code, _, detail = alarm.partition(": ")
    file = data_dir / ALARMS_DIRECTORY / code
    if code in SAVED_CODES and not file.exists():
        file.parent.mkdir(exist_ok=True)
        sync_directory(data_dir)
        write_atomically(file, f"{detail}\n")


def load_alarms(data_dir: Path) -> list[str]:
    """Return the saved alarms, each with the path of its file. Raises OSError."""
    return [
        f"{code}: {file.read_text('utf-8', 'replace').strip()}. This alarm is saved in {file}"
        for code in SAVED_CODES
        if (file := data_dir / ALARMS_DIRECTORY / code).exists()
    ]


def clear_alarms(data_dir: Path) -> None:
    """Delete the saved alarms. Raises OSError."""
    for code in SAVED_CODES:
        (data_dir / ALARMS_DIRECTORY / code).unlink(missing_ok=True)
