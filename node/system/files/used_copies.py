"""Saves the copies with which a data directory last ran as a confirmed node, as `used-copies`.

An unconfirmed node waits only for these copies. The file has a short digest of each location,
because a connection string can contain a password.
"""

from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Final

from bitnexus.node.system.files.recovery_marker import COPY_SETTINGS
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.paths import exists

USED_FILE: Final = "used-copies"


def load_used(data_dir: Path, locations: Mapping[str, str]) -> dict[str, bool] | None:
    """Map each setting that was in use to whether it still has the same location.

    Return None if the file is missing, as in releases up to 0.13.0. A damaged file waives nothing.
    """
    try:
        text = (data_dir / USED_FILE).read_text("ascii")
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        text = ""
    *saved, checksum = text.split() or [""]
    if len(saved) != len(COPY_SETTINGS) or checksum != _digest(" ".join(saved)):
        return dict.fromkeys(locations, True)
    return {
        setting: digest == _digest(locations[setting])
        for setting, digest in zip(COPY_SETTINGS, saved, strict=True)
        if setting in locations and digest != _digest("")
    }


def save_used(data_dir: Path, locations: Mapping[str, str]) -> None:
    """Record the location of each configured copy. Raises OSError."""
    digests = " ".join(_digest(locations.get(setting, "")) for setting in COPY_SETTINGS)
    file, text = data_dir / USED_FILE, f"{digests} {_digest(digests)}\n"
    if not exists(file) or file.read_bytes() != text.encode():
        write_atomically(file, text)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogateescape")).hexdigest()[:8]
