"""Validates a request's Origin, Content-Length, Content-Type and encoding headers.

An HTTP/1.1 request has exactly one Host header (RFC 9112 §3.2).
"""

import re
from collections.abc import Sequence
from typing import Final

from bitnexus.node.protocol.problem_kinds import (
    ProblemError,
    ProblemKind,
    fault_error,
    make_problem,
)

type Headers = Sequence[tuple[bytes, bytes]]

HOST: Final = re.compile(r"(\[[0-9a-fA-F:.]+\]|[^:\[\]/@ ]+)(:[0-9]{0,5})?")
_JSON_TYPES: Final = frozenset({b"application/json", b"application/json; charset=utf-8"})


def refuse_other_origin(headers: Headers) -> None:
    """Raise ProblemError if the Origin header does not match the Host header.

    This prevents CSRF. Browsers send a POST without a body from any page without a preflight, but
    they add Origin. Other clients send no Origin.
    """
    origins = [value for name, value in headers if name == b"origin"]
    hosts = [value for name, value in headers if name == b"host"]
    # Ignore the scheme, because a reverse proxy may terminate TLS.
    sites = [origin.partition(b"://")[2].lower() for origin in origins]
    if sites and sites != [host.lower() for host in hosts]:
        detail = "the Origin header does not match the Host header"
        raise ProblemError(make_problem(ProblemKind.CROSS_ORIGIN, detail))


def host_name(headers: Headers) -> str | None:
    """Return the host name in the Host header, without port and brackets."""
    hosts = [value.decode("latin-1") for name, value in headers if name == b"host"]
    match = HOST.fullmatch(hosts[0]) if hosts else None
    return None if match is None else match[1].strip("[]")


def check_lengths(headers: Headers, *, limit_bytes: int) -> None:
    """Raise ProblemError if the declared body is too long or has an unsupported encoding."""
    for name, value in headers:
        if name == b"transfer-encoding" and value.lower() != b"chunked":
            raise _unsupported("Transfer-Encoding must be chunked or absent")
        if name == b"content-length":
            # The HTTP parser has already rejected non-numeric values.
            if int(value) > limit_bytes:
                raise body_too_large(limit_bytes)
        elif name == b"content-encoding" and value.lower() != b"identity":
            raise _unsupported("Content-Encoding must be identity")


def check_type(headers: Headers) -> None:
    """Raise ProblemError unless Content-Type is application/json in UTF-8."""
    types = [value for name, value in headers if name == b"content-type"]
    if len(types) > 1:
        raise _unsupported("Content-Type is given twice")
    if not types or (types[0] not in _JSON_TYPES and not _is_json_type(types[0])):
        raise _unsupported("Content-Type must be application/json, in UTF-8")


def _is_json_type(content_type: bytes) -> bool:
    media_type, *parameters = content_type.lower().split(b";")
    charsets = [value for value in map(bytes.strip, parameters) if value.startswith(b"charset=")]
    is_utf_8 = all(value.strip(b'"') in {b"charset=utf-8", b'charset="utf-8'} for value in charsets)
    return media_type.strip() == b"application/json" and is_utf_8


def body_too_large(limit_bytes: int) -> ProblemError:
    """Build the 413 error for a body that exceeds the size limit."""
    return fault_error(ProblemKind.TOO_LARGE, "$", f"has more than {limit_bytes} bytes")


def _unsupported(detail: str) -> ProblemError:
    return ProblemError(make_problem(ProblemKind.UNSUPPORTED_MEDIA_TYPE, detail))
