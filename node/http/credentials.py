"""The credentials of the HTTP server: its access file and its TLS certificate.

Both stand in files that are replaced while the node runs, when a client comes or goes and when a
certificate is renewed. `refresh` reads them again where they have changed. A file that cannot be
used then leaves what was there in force, and is an alarm; at the start it keeps the node from
running. Files that others on this machine can read or write are told too (`node.file_modes`).
Relies on `node.http.tls`, which makes the TLS context of a certificate.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import structlog

from bitnexus.node.access import changes_between, clients_digest, load_clients
from bitnexus.node.config import ConfigError
from bitnexus.node.file_modes import open_files, refuse_written_by_all
from bitnexus.node.http.tls import tls_context
from bitnexus.node.printable import printable

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from bitnexus.node.access import Client
    from bitnexus.node.config import NodeConfig

_log: Final = structlog.get_logger("node")
_Value = TypeVar("_Value")


class Credentials:
    """Those of one node, as its files have them now."""

    def __init__(self, config: NodeConfig, *, now_s: Callable[[], float] = time.time) -> None:
        """Read them; raises ConfigError where a file cannot be used."""
        access, certificate, key = config.access_file, config.tls_certificate, config.tls_key
        self._clients = _WatchedFiles(
            lambda: None if access is None else read_clients(access), access
        )
        self._now_s = now_s
        self.clients = self._clients.value
        """The clients whose tokens have not expired, by token digest. None allows everyone."""
        self.access_digest = b""
        """The digest of the access file in force, or empty if the node has no access file."""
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
        self._look_at_modes()

    @property
    def tls(self) -> ssl.SSLContext | None:
        """What new connections are encrypted with; None: nothing."""
        return self._tls.value

    @property
    def alarm(self) -> str | None:
        """Why what the files say now is not in force, if it is not, and which others can open."""
        faults = [one for one in (self._clients.fault, self._tls.fault) if one is not None]
        if faults:
            faults.append("what was there before counts")
        return f"ACCESS: {'; '.join(found)}" if (found := (*faults, *self._open_files)) else None

    def refresh(self) -> bool:
        """Read again what was written since; return whether other clients are let in now."""
        self._look_at_modes()
        if self._tls.refresh():
            _log.info("certificate_renewed")
        before = self._clients.value
        is_renewed = self._clients.refresh()
        if is_renewed and (clients := self._clients.value) is not None:
            self.clients, self.access_digest = clients, clients_digest(clients)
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

    def _look_at_modes(self) -> None:
        before, self._open_files = self._open_files, open_files(self._config)
        for one in self._open_files:
            if one not in before:
                _log.warning("file_open_to_others", detail=one)


class _WatchedFiles(Generic[_Value]):
    """What some files say. A fault in one kind of them does not keep another from counting."""

    def __init__(self, read: Callable[[], _Value], *files: Path | None) -> None:
        self._read = read
        self._files = [file for file in files if file is not None]
        self._seen = self._look()
        self.value = read()
        self.fault: str | None = None

    def refresh(self) -> bool:
        """Read again what was written since, or could not be read; return whether it is new."""
        looked = self._look()
        if looked == self._seen and self.fault is None:
            return False
        self._seen = looked
        try:
            self.value = self._read()
        except ConfigError as error:
            if self.fault != str(error):
                self.fault = str(error)
                _log.error("credentials_unusable", error=printable(self.fault))
            return False
        self.fault = None
        return True

    def _look(self) -> list[tuple[int, int, int] | None]:
        """What tells that a file is another one, or has been written."""
        return [_stamp(file) for file in self._files]


def read_clients(file: Path) -> Mapping[bytes, Client]:
    """Who an access file lets in, by the digests of their tokens; raises ConfigError."""
    refuse_written_by_all(file)
    return load_clients(file)


def _stamp(file: Path) -> tuple[int, int, int] | None:
    try:
        status = file.stat()
    except OSError:
        return None
    # Not the time of writing: what unpacks or copies files may set that to what it was before.
    return status.st_ino, status.st_ctime_ns, status.st_size
