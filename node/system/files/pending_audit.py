"""Saves which blocks still need the deferred audit, as `pending-audit` in the data directory.

The file is written before such blocks enter the node's chain, and deleted when the audit ends.
"""

from hashlib import sha256
from pathlib import Path
from typing import Final

from bitnexus.node.system.files.staged import write_atomically

PENDING_AUDIT_FILE: Final = "pending-audit"


def save_pending(data_dir: Path, blocks: range) -> None:
    """Durably replace the range of unaudited blocks, which may be empty. Raises OSError."""
    if blocks:
        write_atomically(data_dir / PENDING_AUDIT_FILE, _text_of(blocks))
    else:
        (data_dir / PENDING_AUDIT_FILE).unlink(missing_ok=True)


def load_pending(data_dir: Path, commit_index: int) -> range:
    """Return the unaudited blocks, or all blocks if the file is damaged. Raises OSError."""
    everything = range(1, commit_index + 1)
    try:
        text = (data_dir / PENDING_AUDIT_FILE).read_text("ascii")
        first, last, _ = text.split()
        blocks = range(int(first), int(last) + 1)
    except FileNotFoundError:
        return range(0)
    except ValueError:
        return everything
    if text != _text_of(blocks):
        return everything
    return range(blocks.start, min(blocks.stop, everything.stop))


def _text_of(blocks: range) -> str:
    text = f"{blocks.start} {blocks.stop - 1}"
    return f"{text} {sha256(text.encode()).hexdigest()}\n"
