"""A cluster's certificate authority (CA), which signs the node certificates.

It uses the `cryptography` library instead of the `openssl` program. The program is missing from
small images, its options differ between versions and LibreSSL, and before 3.4 `openssl x509` cannot
backdate a certificate. Only `bitnexus cluster` imports this module.
"""

import ipaddress
import ssl
import tempfile
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import naming

AUTHORITY_DAYS: Final = 7_300
NODE_DAYS: Final = 800
"""The lifetime of a node certificate. Strict clients such as Apple's allow at most 825 days."""
_CLOCK_SKEW: Final = timedelta(days=1)
"""Certificates are backdated by this much, for clients whose clocks are behind."""

_Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


class Authority:
    def __init__(self, chain: list[x509.Certificate], key: _Key) -> None:
        """Create a CA. `chain` starts with the signing certificate and ends with the root."""
        self._chain = chain
        self._certificate = chain[0]
        self._key = key

    @classmethod
    def create(cls, cluster: str) -> Authority:
        key = ec.generate_private_key(ec.SECP256R1())
        name = _common_name(f"{cluster} authority")
        now = datetime.now(UTC)
        draft = _draft(name, key.public_key(), signs_certificates=True)
        certificate = (
            draft.issuer_name(name)
            .not_valid_before(now - _CLOCK_SKEW)
            .not_valid_after(now + timedelta(days=AUTHORITY_DAYS))
            .sign(key, hashes.SHA256())
        )
        return cls([certificate], key)

    @classmethod
    def load(cls, certificate_file: Path, key_file: Path) -> Authority:
        """Load a CA's certificate chain and private key.

        Raises:
            CommandError: a file is unreadable, or the files are not a usable CA.
        """
        try:
            chain = x509.load_pem_x509_certificates(_read(certificate_file))
        except ValueError as error:
            detail = f"{certificate_file} is not a PEM certificate"
            raise CommandError(detail, ExitCode.INPUT) from error
        try:
            key = serialization.load_pem_private_key(_read(key_file), password=None)
        except (TypeError, ValueError, UnsupportedAlgorithm) as error:
            detail = f"{key_file} is not an unencrypted PEM private key"
            raise CommandError(detail, ExitCode.INPUT) from error
        if not isinstance(key, _Key):
            raise CommandError(f"{key_file} is neither an EC nor an RSA key", ExitCode.INPUT)
        if key.public_key() != chain[0].public_key():
            detail = f"the key in {key_file} does not match {certificate_file}"
            raise CommandError(detail, ExitCode.INPUT)
        if not _may_sign(chain[0]):
            detail = f"{certificate_file} is not a CA certificate, so it cannot sign certificates"
            raise CommandError(detail, ExitCode.INPUT)
        if chain[0].not_valid_after_utc <= datetime.now(UTC):
            raise CommandError(f"the CA certificate {certificate_file} has expired", ExitCode.INPUT)
        return cls(chain, key)

    @property
    def certificate_pem(self) -> str:
        return "".join(_pem(one) for one in self._chain)

    @property
    def key_pem(self) -> str:
        return _key_pem(self._key)

    @property
    def expiry(self) -> datetime:
        """The end of the CA's validity, after which none of its certificates is valid."""
        return self._certificate.not_valid_after_utc

    def certify(self, name: str, *hosts: str) -> str:
        """Issue a key and a certificate for node `name` at `hosts`, and return both as one PEM."""
        key = ec.generate_private_key(ec.SECP256R1())
        now = datetime.now(UTC)
        above = self._certificate
        draft = _draft(_common_name(name), key.public_key(), signs_certificates=False)
        certificate = (
            draft.issuer_name(above.subject)
            .not_valid_before(max(now - _CLOCK_SKEW, above.not_valid_before_utc))
            .not_valid_after(min(now + timedelta(days=NODE_DAYS), above.not_valid_after_utc))
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(
                x509.SubjectAlternativeName([_alternative_name(one) for one in hosts]),
                critical=False,
            )
            .add_extension(_authority_key_id(above), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        between = [one for one in self._chain if one.issuer != one.subject]
        return _key_pem(key) + "".join(_pem(one) for one in (certificate, *between))

    def check_handshake(self, pem: str, host: str, directory: Path, *, is_strict: bool) -> None:
        """Check that a client that trusts this authority accepts a server with the key pair `pem`.

        A strict client applies RFC 5280, as Python 3.13 does, and requires the chain to end in a
        root certificate, as earlier versions do. `directory` briefly holds a private copy of `pem`.

        Raises:
            CommandError: the handshake fails.
            OSError: `directory` cannot be written.
        """
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.verify_flags |= (
            ssl.VERIFY_X509_STRICT if is_strict else ssl.VERIFY_X509_PARTIAL_CHAIN
        )
        try:
            with tempfile.NamedTemporaryFile("w", encoding="ascii", dir=directory) as file:
                file.write(pem)
                file.flush()
                server.load_cert_chain(file.name)
            client.load_verify_locations(cadata=self.certificate_pem)
            _handshake(client, server, host)
        except ssl.SSLError as error:
            cause = getattr(error, "verify_message", None) or error.reason or error
            raise CommandError(
                f"TLS clients would reject a certificate for {host} signed by the CA "
                f"{self._certificate.subject.rfc4514_string()}: {cause}. The CA needs "
                "critical basicConstraints, keyUsage with keyCertSign, a subjectKeyIdentifier, "
                "permission for the node's names, and its chain up to the root in the same file",
                ExitCode.INPUT,
            ) from error

    def has_signed(self, file: Path) -> bool:
        """Return True if this CA issued the first certificate in `file`.

        Raises:
            CommandError: the file is unreadable or contains no certificate.
        """
        return _is_issued_by(file, self._certificate)

    def trusts(self, file: Path) -> bool:
        """Return True if a CA in this CA's file issued the chain in `file`, even if it expired."""
        for certificate, issuer in product(_certificates(file), self._chain):
            with suppress(InvalidSignature, TypeError, ValueError):
                certificate.verify_directly_issued_by(issuer)
                return True
        return False

    def has_names_of(self, file: Path) -> bool:
        """Return True if `file` has only CAs that this CA's file names. A rotation keeps a name."""
        names = {one.subject for one in _certificates(file)}
        return bool(names) and names <= {one.subject for one in self._chain}


def expiry_of(file: Path) -> datetime | None:
    """Return the expiry of the first certificate in `file`, or None if the file is invalid."""
    return next((one.not_valid_after_utc for one in _certificates(file)), None)


def _certificates(file: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(_read(file))
    except ValueError:
        return []


def is_issued_by(file: Path, ca_file: Path) -> bool:
    """Return True if the first CA in `ca_file` issued the certificate. Raises CommandError."""
    try:
        issuer = x509.load_pem_x509_certificate(_read(ca_file))
    except ValueError as error:
        raise CommandError(f"{ca_file} contains no certificate", ExitCode.INPUT) from error
    return _is_issued_by(file, issuer)


def _is_issued_by(file: Path, issuer: x509.Certificate) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(_read(file))
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except (TypeError, ValueError) as error:
        if "BEGIN CERTIFICATE" in _read(file).decode(errors="replace"):
            return False  # the issuer has a different name or key type
        raise CommandError(f"{file} contains no certificate", ExitCode.INPUT) from error
    return True


def certified_hosts(file: Path) -> list[str]:
    """Return the subject alternative names of the certificate in `file`, in order.

    Raises:
        CommandError: the file is unreadable or contains no certificate.
    """
    try:
        extensions = x509.load_pem_x509_certificate(_read(file)).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    except ValueError as error:
        raise CommandError(f"{file} contains no certificate", ExitCode.INPUT) from error
    return [str(one.value) for one in names]


def _handshake(client: ssl.SSLContext, server: ssl.SSLContext, host: str) -> None:
    """Run a TLS handshake in memory until the client has verified the server; raises SSLError."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    connecting = client.wrap_bio(to_client, to_server, server_hostname=host)
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (connecting, accepting) * 2:  # TLS 1.2 takes two round trips
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    connecting.do_handshake()


def _read(file: Path) -> bytes:
    with naming(file):
        return file.read_bytes()


def _may_sign(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])  # X.520 length limit


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _authority_key_id(above: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """Return the authority key identifier, using the issuer's subject key identifier if present."""
    try:
        own = above.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        key = above.public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey | rsa.RSAPublicKey), (
            "`load` checks the type"
        )
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(key)
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def _draft(
    name: x509.Name, key: ec.EllipticCurvePublicKey, *, signs_certificates: bool
) -> x509.CertificateBuilder:
    """Return a builder with the fields that CA and node certificates share."""
    limits = x509.BasicConstraints(signs_certificates, 0 if signs_certificates else None)
    usage = x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .add_extension(limits, critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _key_pem(key: _Key) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    ).decode()
