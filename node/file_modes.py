"""Files that others on this machine can read or write, and should not.

What is done about each file fits what it opens:

- The access file says who is let in, so whoever can write it is in. It is not used while everybody
  can: at the start the node refuses it, later the list before stays in force. That may keep a node
  from starting after an upgrade, and is still better than a ledger that anybody can administer.
  What it holds are digests, which anybody may read.
- The key of the certificate, `node.toml` with a password in it, and the file of a connection string
  are told, in the log and as an alarm. Container platforms mount such files readable by all, and
  earlier versions made them so: to refuse them would stop clusters that run.

Our own key is refused (`node.identity`).
"""

from __future__ import annotations

import re
import stat
from typing import TYPE_CHECKING, Final

from bitnexus.node.config import NODE_FILE, ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from bitnexus.node.config import NodeConfig

_READ: Final = stat.S_IRGRP | stat.S_IROTH
_WRITE: Final = stat.S_IWGRP | stat.S_IWOTH
_ROOT: Final = 0
_PASSWORD: Final = re.compile(r"password\s*=|://[^@]*:[^@]*@")
_FILE_PREFIX: Final = "file:"
"""As `storage.postgres.connection` has it, which brings psycopg."""


def refuse_written_by_all(file: Path) -> None:
    """Raise ConfigError where everybody on this machine can write the access file."""
    mode = _mode_for_others(file)
    if mode & stat.S_IWOTH:
        detail = "everybody on this machine can write it, and so let themselves in: chmod o-w it"
        raise ConfigError(file=file, key="", detail=detail)


def open_files(config: NodeConfig) -> tuple[str, ...]:
    """Name the files of a node that others can read or write and should not, with the remedy."""
    return tuple(_open_files(config))


def _open_files(config: NodeConfig) -> Iterator[str]:
    access = config.access_file
    # One that everybody can write is refused, which is told already.
    if access is not None and _mode_for_others(access) & _WRITE == stat.S_IWGRP:
        yield f"{access}: its group can write it, and so let itself in: chmod g-w it"
    secrets = {config.tls_key or config.tls_certificate: "the key in it"}
    dsn = config.postgres_dsn or ""
    if dsn.startswith(_FILE_PREFIX):
        secrets[config.data_dir / dsn.removeprefix(_FILE_PREFIX)] = "the connection string in it"
    node_file = config.data_dir / NODE_FILE
    if _PASSWORD.search(dsn):
        secrets[node_file] = "the password in it"
    elif _mode_for_others(node_file) & _WRITE:
        yield f"{node_file}: others can write it, and so change what this node does: chmod go-w it"
    for file, what in secrets.items():
        mode = 0 if file is None else _mode_for_others(file)
        if mode & (_READ | _WRITE):
            can = "read" if mode & _READ else "write"
            yield f"{file}: others can {can} {what}: chmod 600 it, as a file of the node's own user"


def _mode_for_others(file: Path) -> int:
    """What others may do with a file; nothing where it is absent, which is told elsewhere.

    A group counts as others unless it was chosen for the file: root's files have the group that
    root gave them (as Debian's keys have `ssl-cert`, and mounted secrets the pod's), a user's own
    group has the user's number, and a folder with the setgid bit gives its files a group on
    purpose: Kubernetes sets that, and lets the group at all files, at each mount (`fsGroup`).
    """
    try:
        found, folder = file.stat(), file.parent.stat()
    except OSError:
        return 0
    is_chosen = found.st_uid in {_ROOT, found.st_gid} or bool(folder.st_mode & stat.S_ISGID)
    return found.st_mode & (stat.S_IRWXO if is_chosen else stat.S_IRWXO | stat.S_IRWXG)
