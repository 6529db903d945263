"""Authenticates a request, and checks that it is addressed to this server.

A client sends its token as a bearer token (RFC 6750) or as the password of Basic authentication
(RFC 7617), for which browsers show a prompt. Without an access file, every request is allowed. The
Host check is then the only defence against DNS rebinding.
"""

import binascii
import re
from base64 import b64decode
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from bitnexus.node.api.access.authorization import UNKNOWN_CLIENT
from bitnexus.node.api.http.parser import HeaderFields, RequestLine
from bitnexus.node.api.messages.headers import HOST
from bitnexus.node.api.messages.problems import (
    ProblemKind,
    fault_error,
    make_problem,
    problem_reply,
)
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.config import is_loopback
from bitnexus.node.keys.access import ANYBODY, ApiClient
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import digest_of

_SCRIPT: Final = b"x-requested-with"
"""Scripts send this header to get a 401 response without the browser's Basic login prompt."""
_BEARER: Final = re.compile(rb"\r\n[Aa]uthorization: Bearer ([!-~]+)(?=\r\n[^ \t])")
_ONE_HOST: Final = problem_reply(
    fault_error(ProblemKind.INVALID_REQUEST, "header.Host", "must be sent once").problem
)
_MISDIRECTED: Final = problem_reply(
    make_problem(ProblemKind.MISDIRECTED, "the Host header does not name this server")
)


class Authentication:
    """Checks the token and the Host header of each request."""

    def __init__(
        self,
        listening_on: str,
        *,
        allowed_hosts: Iterable[str] = (),
        realm: str = "",
        clients: Callable[[], Mapping[bytes, ApiClient] | None] = lambda: None,
    ) -> None:
        """Configure the token and Host checks.

        `listening_on` is the bind address, and `allowed_hosts` are the server's other host names.
        `clients` returns the current clients by token digest. `realm` is the cluster id.
        """
        self._is_local = is_loopback(listening_on)
        self._names = {listening_on.lower(), *(name.lower() for name in allowed_hosts)}
        self._clients = clients
        self._realm = realm

    def client_of(self, token: bytes | None) -> tuple[ApiClient, bytes]:
        """Return the client that a request's token identifies, and the token's digest if any."""
        clients = self._clients()
        if clients is None:
            return ANYBODY, b""
        digest = b"" if token is None else digest_of(token)
        return clients.get(digest, UNKNOWN_CLIENT), digest

    def host_rejection(self, fields: HeaderFields, line: RequestLine | None = None) -> Reply | None:
        """Return the error response if the Host header is invalid or names another server.

        Pass `line` if it has an absolute URL, which overrides Host (RFC 9112 §3.2.2), or if it is
        HTTP/1.0, which may omit Host.
        """
        hosts = fields.values(b"host")
        if len(hosts) != 1 and (hosts or line is None or not line.is_http_1_0):
            return _ONE_HOST
        if line is not None and line.authority is not None:
            hosts = [line.authority]
        return None if all(map(self._is_own, hosts)) else _MISDIRECTED

    def rejection(self, client: ApiClient, fields: HeaderFields, needs: frozenset[Right]) -> Reply:
        """Return the 401 or 403 response for a client that lacks the rights for a route."""
        if client is not UNKNOWN_CLIENT:
            detail = f"{client.name} needs the right to {' or '.join(sorted(needs))}"
            if not needs.isdisjoint(client.may):
                detail = f"{client.name} is scoped to specific users and may not use this endpoint"
            problem = make_problem(ProblemKind.FORBIDDEN, detail)
            return problem_reply(problem, (self._bearer("insufficient_scope"),))
        detail = "a token is required, as a bearer token or as the Basic authentication password"
        error = ""
        if fields.values(b"authorization"):
            detail, error = "the token is unknown, revoked or expired", "invalid_token"
        challenges = [self._bearer(error)]
        if not fields.values(_SCRIPT):
            basic = f'Basic realm="{self._realm}", charset="UTF-8"'.encode("ascii")
            challenges.append((b"www-authenticate", basic))
        return problem_reply(make_problem(ProblemKind.UNAUTHENTICATED, detail), tuple(challenges))

    def _bearer(self, error: str) -> tuple[bytes, bytes]:
        """Return the Bearer challenge of RFC 6750 §3, with an error code if `error` is set."""
        text = f'Bearer realm="{self._realm}"' + (f', error="{error}"' if error else "")
        return b"www-authenticate", text.encode("ascii")

    def _is_own(self, host: bytes) -> bool:
        """Return whether a Host header is allowed. Any host is allowed if tokens are required."""
        match = HOST.fullmatch(host.decode("latin-1"))
        if match is None:
            return False
        if not self._is_local or self._clients() is not None:
            return True
        name = match[1].strip("[]").lower()
        return name in self._names or is_loopback(name)


def split_bearer(block: bytes) -> tuple[bytes, bytes | None]:
    """Replace a bearer token in its usual spelling by a placeholder. Return the block and token.

    An application can have a token for each customer, and their blocks then share a cache entry.
    """
    if (found := _BEARER.search(block)) is None:
        return block, None
    return b"%b-%b" % (block[: found.start(1)], block[found.end() :]), found[1]


def token_in(fields: HeaderFields) -> bytes | None:
    """Return the token from a single Bearer or Basic Authorization header, or None."""
    match [one.partition(b" ") for one in fields.values(b"authorization")]:
        case [(scheme, _, shown)] if scheme.lower() == b"bearer":
            return shown.strip()
        case [(scheme, _, shown)] if scheme.lower() == b"basic":
            try:
                return b64decode(shown.strip(), validate=True).partition(b":")[2]
            except binascii.Error:
                return None
        case _:
            return None
