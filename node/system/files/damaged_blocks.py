"""Saves the indexes of the blocks that have raised DAMAGED, as `damaged-blocks`.

A recovery that defers its audit still checks these blocks. The file is only a hint, so it may list
blocks that have been repaired since.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bitnexus.node.system.files.staged import write_atomically

DAMAGED_FILE: Final = "damaged-blocks"
MAX_BLOCKS: Final = 1_000


def save_damaged(data_dir: Path, indexes: Sequence[int]) -> None:
    """Add blocks to the file, which keeps the most recent `MAX_BLOCKS`. Raises OSError."""
    kept = list(dict.fromkeys((*indexes, *load_damaged(data_dir))))[:MAX_BLOCKS]
    write_atomically(data_dir / DAMAGED_FILE, "".join(f"{index}\n" for index in kept))


def load_damaged(data_dir: Path) -> list[int]:
    """Return the saved indexes. Raises OSError."""
    try:
        return list(map(int, re.findall(rb"\d{1,18}", (data_dir / DAMAGED_FILE).read_bytes())))
    except FileNotFoundError:
        return []
