"""Checks the permissions of a node's sensitive files.

A world-writable access file is refused, because any local user could grant themselves access. The
node does not start, and a running node keeps its previous clients. The file contains only digests,
so it may be world-readable.

An exposed TLS key, database password or connection string only causes a log message and an alarm.
Container platforms and earlier versions create such files world-readable, so refusing them would
stop working clusters. `node.keys.identity` refuses an exposed identity key.
"""

import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bitnexus.node.config import NODE_FILE, ConfigError, NodeConfig

_READ: Final = stat.S_IRGRP | stat.S_IROTH
_WRITE: Final = stat.S_IWGRP | stat.S_IWOTH
_ROOT: Final = 0
_PASSWORD: Final = re.compile(r"password\s*=|://[^@]*:[^@]*@")
_FILE_PREFIX: Final = "file:"
"""Duplicated from `storage.postgres.connection` to avoid importing psycopg."""


def refuse_world_writable(file: Path) -> None:
    """Raise ConfigError if the access file is world-writable."""
    mode = _mode_for_others(file)
    if mode & stat.S_IWOTH:
        detail = (
            "is world-writable, so any local user can grant themselves access: run chmod o-w on it"
        )
        raise ConfigError(file=file, key="", detail=detail)


def open_files(config: NodeConfig) -> tuple[str, ...]:
    """Return a warning, with the remedy, for each file whose permissions are too open."""
    return tuple(_open_files(config))


def _open_files(config: NodeConfig) -> Iterator[str]:
    access = config.access_file
    # A world-writable access file is reported by `refuse_world_writable`.
    if access is not None and _mode_for_others(access) & _WRITE == stat.S_IWGRP:
        yield (
            f"{access}: is group-writable, so its group can grant itself access: run chmod "
            "g-w on it"
        )
    secrets = {config.tls_key or config.tls_certificate: "the key in it"}
    dsn = config.postgres_dsn or ""
    if dsn.startswith(_FILE_PREFIX):
        secrets[config.data_dir / dsn.removeprefix(_FILE_PREFIX)] = "the connection string in it"
    node_file = config.data_dir / NODE_FILE
    if _PASSWORD.search(dsn):
        secrets[node_file] = "the password in it"
    elif _mode_for_others(node_file) & _WRITE:
        yield f"{node_file}: other users can change this configuration: run chmod go-w on it"
    for file, what in secrets.items():
        mode = 0 if file is None else _mode_for_others(file)
        if mode & (_READ | _WRITE):
            can = "read" if mode & _READ else "write"
            yield (
                f"{file}: other users can {can} {what}: run chmod 600 on it, and make the "
                "node's user its owner"
            )


def _mode_for_others(file: Path) -> int:
    """Return the permission bits that a file grants to other users, or 0 if it is missing.

    Group bits are ignored if the group was assigned deliberately: the file belongs to root (as with
    Debian's `ssl-cert` and mounted secrets), the group is the user's private group, or the
    directory is setgid (as with Kubernetes `fsGroup`).
    """
    try:
        found, directory = file.stat(), file.parent.stat()
    except OSError:
        return 0
    is_chosen = found.st_uid in {_ROOT, found.st_gid} or bool(directory.st_mode & stat.S_ISGID)
    return found.st_mode & (stat.S_IRWXO if is_chosen else stat.S_IRWXO | stat.S_IRWXG)
