"""Checks and replaces the certificates on the nodes' machines, with scp.

The cluster directory may be outdated, so each installed certificate is fetched and checked before
any certificate is issued.
"""

import os
import re
import subprocess
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.new.authority import Authority, certified_hosts, expiry_of
from bitnexus.cluster.new.directories import CA_FILE, CERTIFICATE_FILE, copy_host, member_files
from bitnexus.node.config import split_address

_IS_DIRECTORY: Final = re.compile("not a regular file|omitting directory|is a directory")


class CopyError(Exception):
    """scp has failed."""


@dataclass(frozen=True, slots=True)
class Installed:
    """The location of a node's certificate, and a copy of the certificate if there is any."""

    target: str
    certificate: Path | None


class CertificateCopy:
    """One update of the nodes' certificates. A failed node does not stop the other nodes."""

    def __init__(self, directory: Path, authority: Authority, scratch: Path) -> None:
        """`scratch` is a private directory for the fetched files, which contain keys."""
        self._installed: dict[str, Installed] = {}
        self._errors: dict[str, str] = {}
        self._directory, self._authority, self._scratch = directory, authority, scratch

    def fetch(self, template: str) -> None:
        """Fetch the installed certificate of each node that the CA renews."""
        for place, member in member_files(self._directory).items():
            if self._authority.has_signed(place / CERTIFICATE_FILE):
                host = copy_host(split_address(member.http)[0]).strip("'")
                target = template.replace("{name}", place.name).replace("{host}", host)
                try:
                    self._installed[place.name] = _locate(target, self._scratch / place.name)
                except CopyError as error:
                    self._errors[place.name] = str(error)

    def refuse_outdated(self, *, sets_names: bool) -> None:
        """Raise CommandError if a new certificate would cut off clients that connect today."""
        members = member_files(self._directory)
        for name, one in self._installed.items():
            if one.certificate is None:
                continue
            if not self._authority.trusts(one.certificate):
                raise CommandError(
                    f"{one.target} has a certificate that {self._directory / CA_FILE} cannot "
                    "verify, so this directory may be older than a CA rotation. Nothing was "
                    "changed. Use the current cluster directory, or pass --replace if all clients "
                    f"trust this {CA_FILE}",
                    ExitCode.ALREADY_THERE,
                )
            kept = certified_hosts(self._directory / name / CERTIFICATE_FILE)
            hosts = certified_hosts(one.certificate)
            new_host = split_address(members[self._directory / name].http)[0]
            if hosts and hosts[0] not in {*kept, new_host}:
                raise CommandError(
                    f"{one.target} is valid for {hosts[0]}, but its new certificate would be for "
                    f"{new_host}. Nothing was changed. Use the current cluster directory, or pass "
                    f"--replace if clients reach {name} at {new_host}",
                    ExitCode.ALREADY_THERE,
                )
            lost = [host for host in hosts[1:] if host not in kept]
            if lost and not sets_names:
                raise CommandError(
                    f"{one.target} is also valid for {', '.join(lost)}, but its new certificate "
                    "would not be. Nothing was changed. Pass the names to keep as --tls-san",
                    ExitCode.ALREADY_THERE,
                )

    def expiry(self, name: str) -> datetime | None:
        """Return the expiry of a node's installed certificate, or else of its local copy."""
        fetched = self._installed[name].certificate if name in self._installed else None
        return expiry_of(fetched or self._directory / name / CERTIFICATE_FILE)

    def install(self) -> None:
        """Copy each certificate, and update the ca.crt next to it. Raises CommandError."""
        for name, one in self._installed.items():
            ca_target = re.sub(r"[^/:]*\Z", CA_FILE, one.target, count=1)
            place = (self._directory / name).absolute()
            try:
                _scp(str(place / CERTIFICATE_FILE), one.target)
                old = _fetch(ca_target, self._scratch / f"{name}.{CA_FILE}")
                if old is None or old.read_bytes() == (place / CA_FILE).read_bytes():
                    continue
                if self._authority.has_names_of(old):  # otherwise it is another program's file
                    _scp(str(place / CA_FILE), ca_target)
            except CopyError as error:
                self._errors[name] = str(error)
        if self._errors:
            failed = ", ".join(f"{name} ({error})" for name, error in self._errors.items())
            detail = f"the copy to {failed} failed. Fix the cause and run the command again"
            raise CommandError(detail, ExitCode.FAILED)


def _locate(target: str, copy: Path) -> Installed:
    """Fetch a certificate. As in scp, `target` may be its directory. Raises CopyError."""
    try:
        return Installed(target, _fetch(target, copy))
    except CopyError as error:
        if not _IS_DIRECTORY.search(str(error)):
            raise
    target += CERTIFICATE_FILE if target.endswith((":", "/")) else f"/{CERTIFICATE_FILE}"
    return Installed(target, _fetch(target, copy))


def _fetch(target: str, copy: Path) -> Path | None:
    """Return a copy of a PEM file, or None if it is missing or has no complete certificate."""
    try:
        _scp(target, str(copy))
    except CopyError as error:
        if str(error).endswith("No such file or directory"):
            return None
        raise
    return copy if b"END CERTIFICATE-----" in copy.read_bytes() else None


def _scp(source: str, target: str) -> None:
    command = ["scp", "-o", "ConnectTimeout=10", "--", source, target]
    try:
        done = subprocess.run(
            command, capture_output=True, env=os.environ | {"LC_ALL": "C"}, check=False
        )
    except OSError as error:
        raise CommandError(f"cannot run scp: {error.strerror}", ExitCode.FAILED) from error
    if done.returncode != 0:
        lines = done.stderr.decode(errors="replace").strip().splitlines()
        raise CopyError("; ".join(lines[-2:]) or f"scp exited with {done.returncode}")
