"""Cross-origin resource sharing (CORS, Fetch standard) for the origins in `cors_origins`.

Responses never allow credentials, so a page cannot use the Basic credentials that a browser has
stored for the explorer. It must send its own token.
"""

from collections.abc import Iterable
from typing import Final

from bitnexus.node.api.http.parser import HeaderFields

_VARY: Final = b"vary: origin\r\n"
_RESPONSE: Final = b"access-control-expose-headers: *\r\n"
_PREFLIGHT: Final = (
    b"access-control-allow-methods: GET, HEAD, POST, PATCH\r\n"
    b"access-control-allow-headers: authorization, *\r\n"  # the wildcard excludes Authorization
    b"access-control-max-age: 600\r\n"
)


class Cors:
    """Selects the CORS header fields of responses."""

    def __init__(self, origins: Iterable[str]) -> None:
        self._origins = frozenset(origin.encode("ascii") for origin in origins)

    def response_fields(self, request: HeaderFields) -> bytes:
        """Return the encoded header fields for the response to a request."""
        if not self._origins:
            return b""
        origin = b",".join(request.values(b"origin"))
        if origin not in self._origins:
            return _VARY
        rest = _PREFLIGHT if request.values(b"access-control-request-method") else _RESPONSE
        return b"%baccess-control-allow-origin: %b\r\n%b" % (_VARY, origin, rest)
