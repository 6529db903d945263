"""Sends HTTP requests to a local node, at the listen address in its `node.toml`.

The server must present the certificate from the node's own certificate file. This check needs no CA
and no host name, so it also works with a private CA, an expired certificate or a moved node.
"""

from pathlib import Path

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.serialization import Encoding
lazy from cryptography.x509 import Certificate

from bitnexus.node.config import NodeConfig
from bitnexus.node.peers.http_place import local_address
from bitnexus.node.peers.probe import probe


class NoResponseError(Exception):
    """The node did not respond, or a different server responded at its address."""


def get(
    config: NodeConfig, path: str, *, token: str | None = None, timeout_s: float
) -> tuple[int, bytes]:
    """Return the status and the body of a GET request. Raises NoResponseError."""
    address = local_address(config.http_host, config.http_port)
    file = config.tls_certificate
    scheme, certificate = ("http", None) if file is None else ("https", _der(file))
    try:
        response = probe(
            scheme, address, path, timeout_s=timeout_s, certificate=certificate, token=token
        )
    except OSError as error:
        raise NoResponseError(f"{address}: {error}") from error
    return response.status, response.body


def certifies(file: Path, host: str) -> bool:
    """Return whether the certificate in a PEM file is valid for a host name or an IP address."""
    names = {
        str(name.value).lower()
        for extension in _leaf(file).extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value
    }
    return not names.isdisjoint({host.lower(), f"*.{host.lower().partition('.')[2]}"})


def _der(file: Path) -> bytes:
    return _leaf(file).public_bytes(Encoding.DER)


def _leaf(file: Path) -> Certificate:
    return x509.load_pem_x509_certificates(file.read_bytes())[0]
