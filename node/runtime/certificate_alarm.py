"""Warns before a certificate expires, since clients refuse the node from that moment on.

Relies on the library `cryptography`, which is imported only if a node has a certificate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import structlog

if TYPE_CHECKING:
    from pathlib import Path

_log = structlog.get_logger("node")
DAY_S: Final = 86_400
WARNING_DAYS: Final = (30, 7, 0)
"""The alarm begins with the first; each is a line of the log."""


def expiry_s(file: Path) -> int:
    """When the first certificate of a PEM file ends, in seconds since 1970.

    Those of authorities in it count too, since clients check the whole chain. Raises OSError, and
    ValueError where there is none.
    """
    from cryptography import x509  # noqa: PLC0415 - a tenth of a second, and megabytes

    found = x509.load_pem_x509_certificates(file.read_bytes())
    return min(int(one.not_valid_after_utc.timestamp()) for one in found)


def certificate_alarm(file: Path, ends_s: int, now_s: float) -> str | None:
    """What to do about a certificate that ends, from 30 days before on."""
    days = (ends_s - now_s) / DAY_S
    if days >= WARNING_DAYS[0]:
        return None
    when = "has expired: clients refuse this node" if days <= 0 else f"expires in {days:.0f} days"
    return (
        f"CERTIFICATE: {file} {when}. Renew it by `bitnexus cluster renew`, or put another in its "
        "place: the node takes it up by itself"
    )


class CertificateMonitor:
    """When the certificate in a file ends, as it is now."""

    def __init__(self, file: Path) -> None:
        """Nothing is read before `look`."""
        self._file = file
        self._stamp: object = None
        self._told: int | None = None
        self.ends_s = 0
        """0 where it cannot be read, which the node tells otherwise."""

    def look(self, now_s: float) -> None:
        """Read the file where it has changed; log each time that less time is left."""
        try:
            status = self._file.stat()
            if (stamp := (status.st_ino, status.st_ctime_ns, status.st_size)) != self._stamp:
                self.ends_s, self._stamp = expiry_s(self._file), stamp
        except (OSError, ValueError):
            self.ends_s, self._stamp = 0, None
        left = (self.ends_s - now_s) / DAY_S
        stage = min((days for days in WARNING_DAYS if left <= days), default=None)
        if self.ends_s and stage is not None and stage != self._told:
            _log.warning("certificate_ends", file=str(self._file), days_left=int(left))
        self._told = stage if self.ends_s else None

    def alarm(self, now_s: float) -> str | None:
        """See `certificate_alarm`."""
        return certificate_alarm(self._file, self.ends_s, now_s) if self.ends_s else None
