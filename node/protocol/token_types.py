"""The JSON objects of the token routes, and the secret of a token."""

import datetime as dt
import hashlib
import os
from base64 import urlsafe_b64encode
from typing import TYPE_CHECKING, Annotated, Final, Literal

from msgspec import Meta

from bitnexus.node.protocol.json_types import Hash, Index, Shape, Time, Timestamped
from bitnexus.node.protocol.rights import Right

TOKENS_PATH: Final = "/api/v1/tokens"
DIGEST_PREFIX: Final = "sha256:"
MAX_BOOKING_DAYS: Final = 36_500
TOKEN_REFUSALS: Final = (
    *("name-in-use", "digest-in-use", "too-many-tokens"),
    *("self-revocation", "author-revoked", "no-access-file"),
)
"""The values of `reason` with which a node refuses an issue or a revocation."""

type BookingDays = int | Literal["any"] | None
"""The booking days of a new token. None selects the default."""
type TokenStatus = Literal["valid", "expired", "revoked", "blocked"]
_Digest = Annotated[Hash, Meta(max_length=64, title="The SHA-256 of the secret")]
if TYPE_CHECKING:
    _Moment = dt.datetime
else:  # freezegun replaces `datetime` with a subclass, which msgspec refuses
    _Moment = Annotated[
        next(one for one in dt.datetime.__mro__ if one.__module__ == "datetime"), Meta(tz=True)
    ]


def new_secret() -> str:
    """Return a new token. Its prefix makes a leaked token recognizable."""
    random = os.urandom(32)  # importing `secrets` would slow the start of every client
    return "bnx_" + urlsafe_b64encode(random).decode().rstrip("=")


def digest_of(token: bytes) -> bytes:
    """Return the SHA-256 of a token, by which the access file and the chain identify it.

    A lookup need not be constant-time, because an attacker cannot choose a digest.
    """
    return hashlib.sha256(token).digest()


def booking_limit(days: BookingDays, *, is_scoped: bool) -> int | None:
    """Return a new token's booking days, or None for any date.

    A scoped token defaults to one day, which covers today in every time zone.
    """
    if days is None:
        return 1 if is_scoped else None
    return None if days == "any" else days


class TokenGrant(Shape, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A token as the chain stores it. Older versions ignore a record with another field."""

    name: Annotated[
        str, Meta(description="1 to 63 letters, digits, _ and -. The chain keeps it permanently")
    ]
    digest: _Digest
    may: Annotated[tuple[Right, ...], Meta(min_length=1)]
    users: Annotated[
        tuple[str, ...] | None,
        Meta(description="The scope: account names and user ids, or prefixes ending in *"),
    ] = None
    strict_ids: Annotated[
        bool, Meta(description="False lets a scoped token send any id with a plain record")
    ] = True
    expires: _Moment | None = None
    booking_days: Annotated[
        Annotated[int, Meta(ge=0, le=MAX_BOOKING_DAYS)] | Literal["any"] | None,
        Meta(
            description="The largest distance of a booking date from today in UTC. Nodes also "
            'accept "any". The default is 1 with `users`, and otherwise "any"'
        ),
    ] = None


class NewToken(TokenGrant, frozen=True, kw_only=True):
    """A token to issue. The caller generates a random secret, and sends only its digest."""

    all_accounts: Annotated[
        bool, Meta(description="Must be true for the rights `pay` and `transfer` without `users`")
    ] = False


class TokenEvent(Shape, Timestamped, frozen=True, kw_only=True):
    """The block that issued or revoked a token, and the name of the token that requested it."""

    by: str
    index: Index
    timestamp: Time


class ApiToken(Shape, frozen=True, kw_only=True):
    """A token of the chain or of the responding node's access file, without its secret."""

    name: Annotated[str | None, Meta(description="null if only the digest was revoked")]
    digest: _Digest
    status: Annotated[
        TokenStatus, Meta(description="`blocked` means that the access file marks it as revoked")
    ]
    may: Annotated[
        list[Right], Meta(description="Empty if a revoked token has left the access file")
    ]
    users: list[str] | None
    strict_ids: bool
    expires: Time | None
    booking_days: int | None
    issued: Annotated[TokenEvent | None, Meta(description="null for a token of the access file")]
    revoked: TokenEvent | None


class TokenPage(Shape, frozen=True, kw_only=True):
    """Tokens, starting with those of the access file. The others are in chain order."""

    tokens: list[ApiToken]
    next: Annotated[
        str | None, Meta(description="The `after` of the next page, even if this page is empty")
    ]
    read_index: Index


class TokensChanged(Shape, frozen=True, kw_only=True):
    """The result of an issue or a revocation, which is committed."""

    tokens: list[ApiToken]
    behind: Annotated[
        list[str], Meta(description="The members that have not confirmed the change yet")
    ]
    name_reused: Annotated[
        bool, Meta(description="True if a former token had the name of an issued token")
    ] = False


class IssuedToken(Shape, frozen=True, kw_only=True):
    """A new token. No node knows its `secret`, so save it now."""

    secret: str
    token: ApiToken
    behind: list[str]
    """The members that have not confirmed the token yet, and may still reject it."""
    name_reused: bool = False
    """True if a former token had this name, so that the chain's authors are ambiguous."""

    def __repr__(self) -> str:
        """Omit the secret, so that it does not reach a log."""
        return f"IssuedToken(token={self.token!r}, behind={self.behind!r})"
