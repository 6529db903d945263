"""Checks whether a node's data directory holds everything that its cluster has committed.

A backup reads only the disk, so it cannot detect blocks that the node never received. The node's
readiness endpoint reports whether it follows a leader, and requires no token.
"""

import fcntl
import time
from http import HTTPStatus
from pathlib import Path
from typing import Final

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.offline.backup import committed_index, is_backup
from bitnexus.cluster.offline.chain_auditor import roster_of
from bitnexus.node.config import CHAIN_DIRECTORY, LOCK_FILE, ConfigError, load_config
from bitnexus.node.peers.http_place import local_address
from bitnexus.node.peers.probe import probe
from bitnexus.node.recovery.bootstrap import remembers
from bitnexus.node.recovery.copies.compare import has_transactions
from bitnexus.node.system.files.chain_origin import is_copy
from bitnexus.node.system.files.saved_alarms import load_alarms
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.paths import exists

_REQUEST_TIMEOUT_S: Final = 10.0
_COMMIT_WAIT_S: Final = 5.0
"""How long to wait for a commit. A healthy node writes its commit index to disk within a second."""
_POLL_S: Final = 0.05


def wait_until_current(chain: ChainStore, data_dir: Path) -> str | None:
    """Wait until the disk shows the node's newest blocks as committed, and return None.

    If the directory may lack committed blocks, return the reason instead. Raises StorageError.
    """
    if is_backup(data_dir) or not exists(data_dir / LOCK_FILE):
        return None  # a backup or a restored directory, in which no node has run
    if not _is_locked(data_dir / LOCK_FILE):
        return None if _has_every_commit(chain, data_dir) else "the node is not running"
    if (reason := _unready_reason(data_dir)) is not None:
        return reason
    last_index, deadline_s = chain.last_index, time.monotonic() + _COMMIT_WAIT_S
    while committed_index(chain, data_dir) < last_index:
        if time.monotonic() >= deadline_s:
            return f"the node has not recorded a commit of block {last_index}"
        time.sleep(_POLL_S)
    return None


def require_current(stale: str | None, what: str) -> None:
    """Fail a command that has written its copy, if `wait_until_current` has returned a reason."""
    if stale is not None:
        raise CommandError(
            f"{what} was written, but may lack acknowledged transactions, because {stale}. "
            "For a current copy, use a node that is ready",
            ExitCode.UNREACHABLE,
        )


def _has_every_commit(chain: ChainStore, data_dir: Path) -> bool:
    """Return True for the only voter's original chain, without which nothing can be committed."""
    voter, *others = roster_of(chain).latest.voters
    is_only_voter = not others and remembers(chain, voter)
    first_unsure = committed_index(chain, data_dir) + 1
    if is_copy(data_dir, data_dir / CHAIN_DIRECTORY) or load_alarms(data_dir):
        return False
    return is_only_voter and not has_transactions(chain, first_unsure, chain.last_index)


def _is_locked(file: Path) -> bool:
    try:
        with file.open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:  # If the lock file is unreadable, rely on the readiness check.
        return True
    return False


def _unready_reason(data_dir: Path) -> str | None:
    try:
        config = load_config(data_dir)
    except ConfigError as error:
        return f"the node's address is unknown ({error})"
    scheme = "http" if config.tls_certificate is None else "https"
    address = local_address(config.http_host, config.http_port)
    url = f"{scheme}://{address}/readyz"
    try:
        status = probe(scheme, address, "/readyz", timeout_s=_REQUEST_TIMEOUT_S).status
    except OSError as error:
        return f"the node does not respond at {url} ({error})"
    return None if status == HTTPStatus.OK else f"the node is not ready ({url} returned {status})"
