"""Sends a single blocking GET request to a node, to check if it runs, and in which cluster."""

import ssl
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final, NamedTuple

from bitnexus.node.protocol.outgoing import (
    PlainHttpError,
    check_secret_transport,
    unverified_context,
)

MAX_BODY_BYTES: Final = 1 << 20


class ProbeResponse(NamedTuple):
    """The status, the `WWW-Authenticate` header and the body of a response."""

    status: int
    challenge: str
    body: bytes


def probe(
    scheme: str,
    address: str,
    path: str,
    *,
    timeout_s: float,
    certificate: bytes | None = None,
    token: str | None = None,
    max_bytes: int = MAX_BODY_BYTES,
) -> ProbeResponse:
    """Request `path` from `address` (host:port). Raises OSError if there is no HTTP response.

    If `certificate` (DER) is given, the server must present exactly that certificate. Otherwise
    any certificate is accepted, so the request must not contain a `token`.
    """
    assert token is None or scheme == "http" or certificate is not None
    headers = {} if token is None else {"authorization": f"Bearer {token}"}
    try:
        if scheme == "https":
            connection: HTTPConnection = HTTPSConnection(
                address, timeout=timeout_s, context=unverified_context()
            )
        else:
            connection = HTTPConnection(address, timeout=timeout_s)
        if token is not None:
            check_secret_transport(scheme, connection.host)
        with closing(connection):
            connection.connect()
            if certificate is not None:
                assert isinstance(connection.sock, ssl.SSLSocket)
                if connection.sock.getpeercert(binary_form=True) != certificate:
                    raise OSError("the server's certificate differs from the configured one")
            connection.request("GET", path, headers=headers)
            with connection.getresponse() as response:
                challenge = response.getheader("WWW-Authenticate", "")
                # `read(max_bytes)` has no limit if the server sends a negative chunk size.
                body = memoryview(bytearray(max_bytes))
                size_bytes = response.readinto(body)
                return ProbeResponse(response.status, challenge, bytes(body[:size_bytes]))
    # The resolver raises UnicodeError for a host like "10.0.0..5".
    except (HTTPException, PlainHttpError, UnicodeError) as error:
        raise OSError(str(error) or type(error).__name__) from error
