"""The methods of `LedgerClient` that issue, revoke and list tokens."""

from __future__ import annotations

import re
from datetime import datetime
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.node.client.errors import UnknownChangeFateError, UsageError
from bitnexus.node.client.http_calls import (
    Consistency,
    HttpCalls,
    as_text,
    decode_response,
    moment_text,
    path_segment,
    query_of,
)
from bitnexus.node.client.retrying import RETRIED, OutOfTimeError, Request
from bitnexus.node.protocol.input.texts import plain_text
from bitnexus.node.protocol.token_types import (
    DIGEST_PREFIX,
    TOKENS_PATH,
    ApiToken,
    BookingDays,
    IssuedToken,
    TokenPage,
    TokensChanged,
    digest_of,
    new_secret,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

_SECRET: Final = re.compile(r"bnx_[A-Za-z0-9_-]{43}")
_DIGEST: Final = re.compile(rf"(?:{DIGEST_PREFIX})?([0-9a-f]{{64}})", re.IGNORECASE)


class TokenCalls(HttpCalls):
    """Manages the tokens in the chain, which needs chain format 4."""

    async def issue_token(
        self,
        name: str,
        *,
        may: str | Iterable[str],
        users: str | Iterable[str] | None = None,
        expires: datetime | None = None,
        booking_days: BookingDays = None,
        strict_ids: bool = True,
        timeout_s: float | None = None,
    ) -> IssuedToken:
        """Issue a token with the rights in `may`, and return its secret. Needs `administer`.

        `users` scopes the token to names and to prefixes that end with `*`. The chain keeps `name`
        permanently, so use a pseudonym. The secret never leaves this process.

        `booking_days` is the largest distance of a booking date from today, or "any". The default
        is 1 with `users`, and otherwise "any".

        Raises:
            ChangeRefusedError, RejectedError: the name is in use or a value is invalid.
            UnavailableError: no node accepted the request in time. Nothing was changed.
            UnknownChangeFateError: the name may be in use now, by a token whose secret is lost.
        """
        if not isinstance(expires, datetime | None):
            raise UsageError(f"expires must be a datetime with a time zone, not {expires!r}")
        secret = new_secret()
        try:
            body = msgspec.json.encode(
                {
                    "name": name,
                    "digest": digest_of(secret.encode()).hex(),
                    "may": _listed(may),
                    "users": None if users is None else _listed(users),
                    "strict_ids": strict_ids,
                    "expires": moment_text(expires),
                    "booking_days": booking_days,
                }
            )
        except (TypeError, UnicodeError) as error:
            raise UsageError(f"the token cannot be sent: {error}") from error
        advice = f"{plain_text(name)} may have been issued. If its name is in use now, revoke it"
        made = await self._change_token("POST", TOKENS_PATH, body, timeout_s, advice)
        return IssuedToken(
            secret=secret, token=made.tokens[0], behind=made.behind, name_reused=made.name_reused
        )

    async def revoke_token(self, name: str, *, timeout_s: float | None = None) -> TokensChanged:
        """Revoke a token of the chain or of the access file permanently. Needs `administer`.

        `name` can also be a digest, or the secret, of which only the digest is sent. A repeated
        call returns the revoked token.

        Raises:
            NotFoundError: no token has this name.
            ChangeRefusedError: it is this client's own token.
            UnavailableError, UnknownChangeFateError: the call timed out. Repeat it.
        """
        if not (name := as_text("name", name)):
            raise UsageError("name must not be empty")
        if _SECRET.fullmatch(name):
            name = DIGEST_PREFIX + digest_of(name.encode()).hex()
        elif (found := _DIGEST.fullmatch(name)) is not None:
            name = DIGEST_PREFIX + found[1].lower()
        path = f"{TOKENS_PATH}/{path_segment(name)}"
        advice = (
            f"{name} may still be valid. Repeat the revocation, "
            "or see docs/operate/access.md#block-a-token-without-a-quorum"
        )
        return await self._change_token("DELETE", path, None, timeout_s, advice)

    async def tokens(
        self, *, include_ended: bool = False, consistency: Consistency = "linearizable"
    ) -> AsyncIterator[ApiToken]:
        """Yield the tokens. `include_ended` adds the expired and the revoked tokens."""
        query = query_of(all="true" if include_ended else None, consistency=consistency)
        async for page in self._pages("tokens", TOKENS_PATH, TokenPage, query):
            for token in page.tokens:
                yield token

    async def _change_token(
        self, method: str, path: str, body: bytes | None, timeout_s: float | None, advice: str
    ) -> TokensChanged:
        """Send a change to any node. It is idempotent, so a lost response is retried."""
        request, attempts = Request(method, path, body, is_timed=True), self._attempts(timeout_s)
        try:
            response = await self._nodes.exchange(
                request, attempts, lambda one: one.status_code not in RETRIED
            )
        except OutOfTimeError as error:
            if attempts.may_be_recorded:
                raise UnknownChangeFateError(f"{advice}: {error}") from error
            raise
        return decode_response(response, TokensChanged)


def _listed(values: str | Iterable[str]) -> list[str]:
    return [values] if isinstance(values, str) else list(values)
