"""Opens a data directory's index for command-line tools."""

from pathlib import Path

from bitnexus.node.config import IDENTITY_FILE, INDEX_DIRECTORY, NODE_FILE, ConfigError, load_config
from bitnexus.node.keys.identity import IdentityError, load_identity
from bitnexus.storage.index.store import IndexStore
from bitnexus.storage.paths import exists


def open_index(data_dir: Path, *, cluster_id: bytes, readonly: bool = True) -> IndexStore:
    """Open the index of a running or stopped node. Raises the errors of `IndexStore.open`.

    If the node's key is unreadable, the index still reports its last block and can be compared with
    the chain, but it serves no lookups.
    """
    return IndexStore.open(
        data_dir / INDEX_DIRECTORY,
        cluster_id=cluster_id,
        secret=read_secret(data_dir),
        readonly=readonly,
    )


def read_secret(data_dir: Path) -> bytes | None:
    """Return the index's secret, or None if the node's key cannot be read."""
    try:
        has_config = exists(data_dir / NODE_FILE)
        file = load_config(data_dir).identity_file if has_config else data_dir / IDENTITY_FILE
        return load_identity(file).index_secret
    except ConfigError, IdentityError:
        return None
