"""Sends one unauthenticated GET to a node, to find out whether it is running."""

from __future__ import annotations

import ssl
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final, NamedTuple

MAX_BODY_BYTES: Final = 1 << 20


class ProbeResponse(NamedTuple):
    """The status, the `WWW-Authenticate` header and the body of a response."""

    status: int
    challenge: str
    body: bytes


def probe(scheme: str, address: str, path: str, *, timeout_s: float) -> ProbeResponse:
    """Request `path` from `address` (host:port). Raises OSError if there is no HTTP response.

    The certificate is not verified, because the request contains no secret.
    """
    try:
        if scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection: HTTPConnection = HTTPSConnection(
                address, timeout=timeout_s, context=context
            )
        else:
            connection = HTTPConnection(address, timeout=timeout_s)
        with closing(connection):
            connection.request("GET", path)
            with connection.getresponse() as response:
                challenge = response.getheader("WWW-Authenticate", "")
                return ProbeResponse(response.status, challenge, response.read(MAX_BODY_BYTES))
    except (HTTPException, UnicodeError) as error:  # the resolver rejects a host like "10.0.0..5"
        raise OSError(str(error) or type(error).__name__) from error
