"""Builds the TLS context of the HTTP server from its certificate and key files."""

import ssl
import threading
from pathlib import Path
from typing import Any, Final, NoReturn

from bitnexus.node.config import ConfigError

_OTHER_KEY: Final = "KEY_VALUES_MISMATCH"
_RECORD_BYTES: Final = 1 << 14
"""The most plaintext in a TLS record (RFC 8446 §5.1), and therefore in one read."""


class _Buffers(threading.local):
    """The buffer that all connections of one thread decrypt into."""

    def __init__(self) -> None:
        self.record = memoryview(bytearray(_RECORD_BYTES))


_buffers: Final = _Buffers()


class _CopyingSSLObject(ssl.SSLObject):
    """Returns a copy of each read, so that requests do not fragment the heap.

    The event loop asks for 256 KiB, which `SSLObject` allocates and then shrinks in place. If a
    cached object reuses the shrunken chunk, the gap after it is just too small for the next read.
    """

    _sslobj: Any
    """The C object. Every second read finds no data, and its exception is costly in each frame."""

    def read(self, size: int = 1024, buffer: bytearray | None = None) -> bytes:  # type: ignore[override] # the event loops pass positional arguments
        if buffer is not None:
            return super().read(size, buffer)
        record = _buffers.record
        return record[: self._sslobj.read(size, record)].tobytes() if size else b""


def tls_context(certificate: Path, key: Path | None) -> ssl.SSLContext:
    """Build a server context for TLS 1.2 or later. Raises ConfigError if a file is unusable."""
    for name, file in (("tls_certificate", certificate), ("tls_key", key)):
        if file is not None:
            _check_readable(name, file)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sslobject_class = _CopyingSSLObject
    try:
        context.load_cert_chain(certificate, key, password=_refuse_to_ask)
    except ssl.SSLError as error:
        file, detail = certificate, f"is not a PEM certificate, or {key or 'it'} contains no key"
        if error.reason == _OTHER_KEY:
            file, detail = key or certificate, "does not match the certificate"
        elif error.reason:
            detail = f"cannot be used: {error.reason}"
        raise ConfigError(file=file, key="", detail=detail) from error
    except OSError as error:  # The file was removed after the check above.
        raise _unreadable("tls_certificate", certificate, error) from error
    return context


def _check_readable(name: str, file: Path) -> None:
    try:
        file.open("rb").close()
    except OSError as error:
        raise _unreadable(name, file, error) from error


def _unreadable(name: str, file: Path, error: OSError) -> ConfigError:
    return ConfigError(file=file, key=name, detail=str(error.strerror))


def _refuse_to_ask() -> NoReturn:
    """Reject an encrypted key, because OpenSSL would block while prompting for its passphrase."""
    raise ConfigError(file=None, key="tls_key", detail="is encrypted: remove its passphrase")
