"""Authenticates a request, and checks that it is addressed to this server.

The sender shows a token (RFC 6750), or gives it as the password of Basic authentication (RFC 7617),
for which browsers ask people. Where the node has no access file everybody may do everything; then
the only guard is the name in `Host`: a web page whose own name was made to point at this machine
(DNS rebinding) comes with that name, and is refused. Relies on `node.access` for the clients.
"""

from __future__ import annotations

import binascii
from base64 import b64decode
from typing import TYPE_CHECKING, Final

from bitnexus.node.access import ANYBODY, digest_of
from bitnexus.node.api.authorization import STRANGER
from bitnexus.node.api.headers import HOST
from bitnexus.node.api.problems import ProblemKind, fault_error, make_problem, problem_reply
from bitnexus.node.config import is_loopback

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from bitnexus.node.access import Client
    from bitnexus.node.api.reply import Reply
    from bitnexus.node.http.parser import HeaderFields, RequestLine
    from bitnexus.node.rights import Right

_SCRIPT: Final = b"x-requested-with"
"""Scripts of a page send it, to be refused without the challenge at which browsers ask people."""
_ONE_HOST: Final = problem_reply(
    fault_error(ProblemKind.INVALID_REQUEST, "header.Host", "must be there once").problem
)
_MISDIRECTED: Final = problem_reply(
    make_problem(ProblemKind.MISDIRECTED, "Host does not name this server")
)


class Authentication:
    """Knows the clients of one server, and its names."""

    def __init__(
        self,
        listening_on: str,
        *,
        allowed_hosts: Iterable[str] = (),
        realm: str = "",
        clients: Callable[[], Mapping[bytes, Client] | None] = lambda: None,
    ) -> None:
        """`listening_on` is the server's address; `allowed_hosts` are further names of it.

        `clients` gives who is let in now, and `realm` is what a token is for: the cluster's id.
        """
        self._is_local = is_loopback(listening_on)
        self._names = {listening_on.lower(), *(name.lower() for name in allowed_hosts)}
        self._clients = clients
        self._realm = realm

    def client_of(self, fields: HeaderFields) -> Client:
        """Return who sent a request."""
        clients = self._clients()
        if clients is None:
            return ANYBODY
        token = _token_in(fields.values(b"authorization"))
        return STRANGER if token is None else clients.get(digest_of(token), STRANGER)

    def host_refusal(self, fields: HeaderFields, line: RequestLine | None = None) -> Reply | None:
        """Return the answer to a request that is meant for another server.

        `line` is needed where it says more than a path: a whole URL counts before `Host`
        (RFC 9112 §3.2.2), and HTTP/1.0 may have none.
        """
        hosts = fields.values(b"host")
        if len(hosts) != 1 and (hosts or line is None or not line.is_old):
            return _ONE_HOST
        if line is not None and line.authority is not None:
            hosts = [line.authority]
        return None if all(map(self._is_own, hosts)) else _MISDIRECTED

    def refusal(self, client: Client, fields: HeaderFields, needs: frozenset[Right]) -> Reply:
        """Return the answer to a client that has none of the rights that a call needs."""
        if client is not STRANGER:
            detail = f"{client.name} needs the right to {' or '.join(sorted(needs))}"
            if not needs.isdisjoint(client.may):
                detail = f"{client.name} is held to some users, and this call tells of all"
            problem = make_problem(ProblemKind.FORBIDDEN, detail)
            return problem_reply(problem, (self._bearer("insufficient_scope"),))
        detail = "a token is needed, as a bearer or as the password of Basic authentication"
        error = ""
        if fields.values(b"authorization"):
            detail, error = "the token is unknown, revoked or expired", "invalid_token"
        challenges = [self._bearer(error)]
        if not fields.values(_SCRIPT):
            basic = f'Basic realm="{self._realm}", charset="UTF-8"'.encode("ascii")
            challenges.append((b"www-authenticate", basic))
        return problem_reply(make_problem(ProblemKind.UNAUTHENTICATED, detail), tuple(challenges))

    def _bearer(self, error: str) -> tuple[bytes, bytes]:
        """Return the challenge of RFC 6750 §3, which names an error where a token was shown."""
        text = f'Bearer realm="{self._realm}"' + (f', error="{error}"' if error else "")
        return b"www-authenticate", text.encode("ascii")

    def _is_own(self, host: bytes) -> bool:
        """Whether a name is this server's. Where tokens guard it, any name is: no page has one."""
        match = HOST.fullmatch(host.decode("latin-1"))
        if match is None:
            return False
        if not self._is_local or self._clients() is not None:
            return True
        name = match[1].strip("[]").lower()
        return name in self._names or is_loopback(name)


def _token_in(authorizations: list[bytes]) -> bytes | None:
    """Return the token that is shown, once and in a form that is known, or None."""
    match [one.partition(b" ") for one in authorizations]:
        case [(scheme, _, shown)] if scheme.lower() == b"bearer":
            return shown.strip()
        case [(scheme, _, shown)] if scheme.lower() == b"basic":
            try:
                return b64decode(shown.strip(), validate=True).partition(b":")[2]
            except binascii.Error:
                return None
        case _:
            return None
