"""Warns before the node's TLS certificate expires, because clients then refuse to connect."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from bitnexus.node.system.log import get_logger

if TYPE_CHECKING:
    from pathlib import Path

_log = get_logger("node")
DAY_S: Final = 86_400
WARNING_DAYS: Final = (30, 7, 0)
"""Days before expiry at which a warning is logged. The alarm starts at the first value."""


def expiry_s(file: Path) -> int:
    """Return the earliest expiry of the certificates in a PEM file, as a Unix timestamp.

    CA certificates count too, because clients verify the whole certificate chain. Raises OSError,
    or ValueError if the file has no certificate.
    """
    from cryptography import x509  # noqa: PLC0415 - the import costs 0.1 s and megabytes

    found = x509.load_pem_x509_certificates(file.read_bytes())
    return min(int(one.not_valid_after_utc.timestamp()) for one in found)


def certificate_alarm(file: Path, ends_s: int, now_s: float) -> str | None:
    """Return the CERTIFICATE alarm if the certificate has expired or expires within 30 days."""
    days = (ends_s - now_s) / DAY_S
    if days >= WARNING_DAYS[0]:
        return None
    when = (
        "has expired, so clients reject this node" if days <= 0 else f"expires in {days:.0f} days"
    )
    return (
        f"CERTIFICATE: {file} {when}. Renew it with `bitnexus cluster renew` or replace the file. "
        "The node reloads it automatically"
    )


class CertificateMonitor:
    """Tracks the expiry time of a certificate file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._stamp: object = None
        self._logged: int | None = None
        self.ends_s = 0
        """The expiry time, or 0 if the file is unreadable, which a separate alarm reports."""

    def check(self, now_s: float) -> None:
        """Reload the file if it has changed, and log a warning at each of `WARNING_DAYS`."""
        try:
            status = self._file.stat()
            if (stamp := (status.st_ino, status.st_ctime_ns, status.st_size)) != self._stamp:
                self.ends_s, self._stamp = expiry_s(self._file), stamp
        except (OSError, ValueError):
            self.ends_s, self._stamp = 0, None
        left = (self.ends_s - now_s) / DAY_S
        stage = min((days for days in WARNING_DAYS if left <= days), default=None)
        if self.ends_s and stage is not None and stage != self._logged:
            _log.warning("certificate_ends", file=str(self._file), days_left=int(left))
        self._logged = stage if self.ends_s else None

    def alarm(self, now_s: float) -> str | None:
        """Return the CERTIFICATE alarm, or None."""
        return certificate_alarm(self._file, self.ends_s, now_s) if self.ends_s else None
