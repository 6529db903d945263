"""Saves the alarms that must outlast a restart, as `alarms/CODE` in the data directory.

A restart can remove the evidence of a lost or conflicting block without repairing the chain. Only
an operator or a forced recovery deletes these files.
"""

from pathlib import Path
from typing import Final

from bitnexus.consensus.alarms import SAVED_CODES, Alarm
from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.paths import exists

ALARMS_DIRECTORY: Final = "alarms"


def save_alarm(data_dir: Path, alarm: Alarm) -> None:
    """Save an alarm durably if it is the first with one of `SAVED_CODES`. Raises OSError."""
    file = data_dir / ALARMS_DIRECTORY / alarm.code
    if alarm.code in SAVED_CODES and not exists(file):
        file.parent.mkdir(exist_ok=True)
        sync_directory(data_dir)
        write_atomically(file, alarm.text.removeprefix(f"{alarm.code}: ") + "\n")


def load_alarms(data_dir: Path) -> list[Alarm]:
    """Return the saved alarms, each with the path of its file. Raises OSError."""
    return [
        code.alarm(f"{file.read_text('utf-8', 'replace').strip()}. This alarm is saved in {file}")
        for code in SAVED_CODES
        if exists(file := data_dir / ALARMS_DIRECTORY / code)
    ]


def clear_alarms(data_dir: Path) -> None:
    """Delete the saved alarms. Raises OSError."""
    for code in SAVED_CODES:
        (data_dir / ALARMS_DIRECTORY / code).unlink(missing_ok=True)
