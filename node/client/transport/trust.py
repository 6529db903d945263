"""The certificate authorities that a client trusts, which it reloads after a rotation."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from bitnexus.node.client.lazy_imports import ssl
from bitnexus.node.protocol.input.texts import plain_text

TRUST_VARIABLE: Final = "SSL_CERT_FILE"
"""The environment variable that names a CA file to trust instead of the system's CAs."""


class TrustStore:
    """The TLS context for a CA file, or for the system's CAs."""

    def __init__(self, ca_file: str | None = None) -> None:
        """Raise ValueError if the file is unusable, because OpenSSL would trust nothing."""
        from pathlib import Path

        name = ca_file or os.environ.get(TRUST_VARIABLE) or None
        self._path = Path(plain_text(os.fspath(name))).absolute() if name else None
        self._reloaded: bytes | None = None
        try:
            self.context = ssl.create_default_context(cafile=name)
        except OSError as error:
            named_by = "ca_file" if ca_file else TRUST_VARIABLE
            raise ValueError(f"{named_by}: {name}: {error.strerror}") from error

    def reload(self) -> None:
        """Load the CA file again if it has changed. Keep the current CAs if it is unusable."""
        with suppress(OSError):
            # Reading a pipe would block, and parsing a large bundle delays the event loop.
            if self._path is None or not self._path.is_file():
                return
            if (content := self._path.read_bytes()) != self._reloaded:
                self.context = ssl.create_default_context(cafile=self._path)
                self._reloaded = content
