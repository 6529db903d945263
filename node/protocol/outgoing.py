"""The policy of every outgoing connection: which servers it trusts, and where a secret may go.

No context applies OpenSSL's strict checks of form, which Python enables by default since 3.13. They
reject a private CA without an extension such as keyUsage, and `openssl req -x509` creates such CAs.
"""

import os
import re
from typing import Final
lazy import ssl
lazy from pathlib import Path

lazy import httpx

TRUST_VARIABLE: Final = "SSL_CERT_FILE"
INSECURE_HTTP_VARIABLE: Final = "BITNEXUS_INSECURE_HTTP"
_LOOPBACK: Final = r"localhost|::1|127(\.[0-9]+){3}"


class PlainHttpError(ValueError):
    """A token or a password would leave this machine without encryption."""


def check_secret_transport(scheme: str, host: str) -> None:
    """Raise PlainHttpError unless a token or a password may be sent to `host` with `scheme`."""
    is_protected = scheme == "https" or os.environ.get(INSECURE_HTTP_VARIABLE) == "1"
    if not is_protected and not re.fullmatch(_LOOPBACK, host):
        raise PlainHttpError(
            f"plain HTTP would expose the token or the password on its way to {host}. Use https, "
            f"or set {INSECURE_HTTP_VARIABLE}=1 if the network encrypts all traffic"
        )


def cluster_context(ca_file: str | Path | None) -> ssl.SSLContext:
    """Return a context that trusts only `ca_file`, or else the system's CAs. Raises OSError."""
    return _lenient(ssl.create_default_context(cafile=ca_file))


def public_context() -> ssl.SSLContext:
    """Return the context for a server outside the cluster, such as a webhook's receiver.

    It trusts the system's CAs and `TRUST_VARIABLE`. That variable replaces the system's file and
    usually names only the cluster's CA, so the context also trusts the public CAs of httpx.
    """
    context = httpx.create_ssl_context(trust_env=False)
    context.load_default_certs()
    return _lenient(context)


def public_certificates() -> str:
    """Return the CAs of `public_context` as PEM, for a library that takes no context."""
    return "".join(map(ssl.DER_cert_to_PEM_cert, public_context().get_ca_certs(binary_form=True)))


def empty_context() -> ssl.SSLContext:
    """Return a context that trusts no server. It saves a client of plain HTTP from loading CAs."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def unverified_context() -> ssl.SSLContext:
    """Return a context that accepts any server. Compare the certificate before sending a secret."""
    context = empty_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _lenient(context: ssl.SSLContext) -> ssl.SSLContext:
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
