"""Loads and reloads the HTTP server's access file and TLS certificate.

The operator may replace these files while the node runs, and `refresh` reloads them. An unusable
file prevents start-up. If a file becomes unusable later, the node raises an alarm and keeps using
the previous contents. Files that other users can read or write also raise the alarm.
"""

import ssl
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.api.http.tls import tls_context
from bitnexus.node.config import ConfigError, NodeConfig
from bitnexus.node.keys.access import (
    ApiClient,
    changes_between,
    clients_digest,
    load_clients,
    revocations,
)
from bitnexus.node.keys.file_modes import open_files, refuse_world_writable
from bitnexus.node.protocol.access_file import AccessFile
from bitnexus.node.system.files.text import TextFileError, read_text
from bitnexus.node.system.log import get_logger
from bitnexus.node.system.printable import printable

_log: Final = get_logger("node")


class Credentials:
    """The API clients and the TLS context that a node currently uses."""

    def __init__(self, config: NodeConfig, *, now_s: Callable[[], float] = time.time) -> None:
        """Load the files. Raises ConfigError if a file is unusable."""
        access, certificate, key = config.access_file, config.tls_certificate, config.tls_key
        self._clients = _WatchedFiles(
            lambda: None if access is None else read_clients(access), access
        )
        self._revoked = _WatchedFiles(
            lambda: frozenset() if access is None else _read_revoked(access), access
        )
        self._now_s = now_s
        self.clients = self._clients.value
        """The clients with unexpired tokens, by token digest. None if authentication is off."""
        self.access_digest = b""
        """The digest of the loaded access file, or empty if the node has no access file."""
        self._drop_expired()
        if self._clients.value is not None:
            self.access_digest = clients_digest(self._clients.value)
        if self.clients is not None:
            names = ",".join(client.name for client in self.clients.values())
            _log.info("credentials_read", clients=len(self.clients), names=names)
        self._tls = _WatchedFiles(
            lambda: None if certificate is None else tls_context(certificate, key), certificate, key
        )
        self._config = config
        self._open_files: tuple[str, ...] = ()
        self._check_modes()

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The TLS context for new connections, or None for plain HTTP."""
        return self._tls.value

    def now_s(self) -> float:
        """Return the Unix time by which tokens expire."""
        return self._now_s()

    @property
    def listed(self) -> Mapping[bytes, ApiClient]:
        """All clients of the access file, including the clients whose tokens have expired."""
        return self._clients.value or {}

    @property
    def revoked(self) -> frozenset[bytes]:
        """The digests that the access file marks as revoked."""
        return self._revoked.value

    @property
    def access_file(self) -> AccessFile | None:
        """The summary of the loaded access file, or None if authentication is off."""
        if self.clients is None:
            return None
        return AccessFile(
            digest=self.access_digest.hex(), revoked=sorted(map(bytes.hex, self.revoked))
        )

    @property
    def alarm(self) -> Alarm | None:
        """The ACCESS alarm for unusable files and unsafe file permissions, or None."""
        faults = [one for one in (self._clients.fault, self._tls.fault) if one is not None]
        if faults:
            faults.append("the previous contents stay in effect")
        faults += self._open_files
        return AlarmCode.ACCESS.alarm("; ".join(faults)) if faults else None

    def refresh(self) -> bool:
        """Reload changed files and drop expired tokens. Return whether the clients changed."""
        self._check_modes()
        if self._tls.refresh():
            _log.info("certificate_renewed")
        before = self._clients.value
        is_renewed = self._clients.refresh()
        if is_renewed and (clients := self._clients.value) is not None:
            self.clients, self.access_digest = clients, clients_digest(clients)
            self._revoked.refresh()
            changes = changes_between(before, clients)
            _log.info("credentials_renewed", clients=len(clients), **changes)
        return self._drop_expired() or is_renewed

    def _drop_expired(self) -> bool:
        """Remove expired tokens from `clients`. Return whether any token was removed."""
        now_s, clients = self._now_s(), self.clients or {}
        expired = [client.name for client in clients.values() if client.is_expired(now_s)]
        if expired:
            _log.warning("tokens_expired", names=",".join(expired))
            self.clients = {key: one for key, one in clients.items() if not one.is_expired(now_s)}
        return bool(expired)

    def _check_modes(self) -> None:
        before, self._open_files = self._open_files, open_files(self._config)
        for one in self._open_files:
            if one not in before:
                _log.warning("file_open_to_others", detail=one)


class _WatchedFiles[Value]:
    """A value that is loaded from files. If a reload fails, the previous value is kept."""

    def __init__(self, read: Callable[[], Value], *files: Path | None) -> None:
        self._read = read
        self._files = [file for file in files if file is not None]
        self._seen = self._stamps()
        self.value = read()
        self.fault: str | None = None

    def refresh(self) -> bool:
        """Reload if a file changed or the last load failed. Return whether a reload succeeded."""
        stamps = self._stamps()
        if stamps == self._seen and self.fault is None:
            return False
        self._seen = stamps
        try:
            self.value = self._read()
        except ConfigError as error:
            if self.fault != str(error):
                self.fault = str(error)
                _log.error("credentials_unusable", error=printable(self.fault))
            return False
        self.fault = None
        return True

    def _stamps(self) -> list[tuple[int, int, int] | None]:
        """Return the inode, ctime and size of each file, to detect changes."""
        return [_stamp(file) for file in self._files]


def _read_revoked(file: Path) -> frozenset[bytes]:
    """Return the digests that an access file marks as revoked. Raises ConfigError."""
    try:
        return revocations(read_text(file))
    except (OSError, TextFileError) as error:
        raise ConfigError(file=file, key="", detail=str(error)) from error


def read_clients(file: Path) -> Mapping[bytes, ApiClient]:
    """Load the clients of an access file, by token digest. Raises ConfigError."""
    refuse_world_writable(file)
    return load_clients(file)


def _stamp(file: Path) -> tuple[int, int, int] | None:
    try:
        status = file.stat()
    except OSError:
        return None
    # Use ctime, because tools that copy or unpack files may preserve mtime.
    return status.st_ino, status.st_ctime_ns, status.st_size
