"""Warns before the node's TLS certificate expires, because clients then refuse to connect."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

lazy from cryptography import x509

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.system.log import get_logger

_log = get_logger("node")
DAY_S: Final = 86_400
WARNING_DAYS: Final = (30, 7, 0)
"""Days before expiry at which a warning is logged, if the alarm is active."""
_HOUR_S: Final = 3_600


class Validity(NamedTuple):
    """The validity period of a certificate, as Unix timestamps."""

    starts_s: int
    ends_s: int

    @property
    def alarm_s(self) -> float:
        """The start of the period's last quarter, but at most 30 days before its end.

        cert-manager and ACME clients renew earlier, when a third of the period is left.
        """
        return self.ends_s - min((self.ends_s - self.starts_s) / 4, WARNING_DAYS[0] * DAY_S)


def read_validities(file: Path) -> list[Validity]:
    """Return the validity period of each certificate in a PEM file.

    CA certificates count too, because clients verify the whole certificate chain. Raises OSError,
    or ValueError if the file has no certificate.
    """
    return [
        Validity(
            int(one.not_valid_before_utc.timestamp()), int(one.not_valid_after_utc.timestamp())
        )
        for one in x509.load_pem_x509_certificates(file.read_bytes())
    ]


def days_or_hours(seconds: float) -> str:
    """Format a remaining time in days, or in hours if it is shorter than two days."""
    if seconds < 2 * DAY_S:
        return f"{seconds / _HOUR_S:.1f} hours"
    return f"{seconds / DAY_S:.0f} days"


def certificate_alarm(file: Path, validities: Iterable[Validity], now_s: float) -> Alarm | None:
    """Return the CERTIFICATE alarm if a certificate has expired or is due for renewal."""
    left_s = min((one.ends_s - now_s for one in validities if now_s >= one.alarm_s), default=None)
    if left_s is None:
        return None
    when = "has expired, so clients reject this node"
    if left_s > 0:
        when = f"expires in {days_or_hours(left_s)}"
    return AlarmCode.CERTIFICATE.alarm(
        f"{file} {when}. Renew it with `bitnexus cluster renew` or replace the file. "
        "The node reloads it automatically"
    )


class CertificateMonitor:
    """Tracks the expiry time of a certificate file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._stamp: object = None
        self._logged: int | None = None
        self._validities: list[Validity] = []

    @property
    def ends_s(self) -> int:
        """The earliest expiry, or 0 if the file is unreadable, which a separate alarm reports."""
        return min((one.ends_s for one in self._validities), default=0)

    def check(self, now_s: float) -> None:
        """Reload the file if it has changed, and log a warning at each of `WARNING_DAYS`."""
        try:
            status = self._file.stat()
            if (stamp := (status.st_ino, status.st_ctime_ns, status.st_size)) != self._stamp:
                self._validities, self._stamp = read_validities(self._file), stamp
        except OSError, ValueError:
            self._validities, self._stamp = [], None
        left = (self.ends_s - now_s) / DAY_S
        stage = min(days for days in WARNING_DAYS if left <= days) if self.alarm(now_s) else None
        if stage is not None and stage != self._logged:
            _log.warning("certificate_ends", file=str(self._file), days_left=int(left))
        self._logged = stage

    def alarm(self, now_s: float) -> Alarm | None:
        """Return the CERTIFICATE alarm, or None."""
        return certificate_alarm(self._file, self._validities, now_s)
