"""Issues and revokes the tokens in the chain. Both changes are idempotent."""

from __future__ import annotations

import re
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

from bitnexus.node.client.calls.arguments import moment_text, path_segment
from bitnexus.node.client.errors import (
    ChangeRefusedError,
    ConflictError,
    NotFoundError,
    RejectedError,
    UnavailableError,
    UnknownChangeFateError,
    UsageError,
)
from bitnexus.node.client.policy.messages import Request
from bitnexus.node.client.policy.outcomes import decode_body
from bitnexus.node.protocol import token_types
from bitnexus.node.protocol.input.texts import plain_text
from bitnexus.node.protocol.token_types import DIGEST_PREFIX, TOKENS_PATH, TokensChanged, digest_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.node.client.calls.session import Session

_SECRET: Final = re.compile(r"bnx_[A-Za-z0-9_-]{43}")
_DIGEST: Final = re.compile(rf"(?:{DIGEST_PREFIX})?([0-9a-f]{{64}})", re.IGNORECASE)
_DECIDED: Final = (ChangeRefusedError, ConflictError, NotFoundError)
"""The errors that follow from the tokens in the chain, whatever earlier attempts have done."""


async def issue_token(
    session: Session, name: str, rights: dict[str, Any], expires: object, timeout_s: float | None
) -> token_types.IssuedToken:
    """Create a secret, and send its digest. `rights` has the other fields of the request."""
    if not isinstance(expires, datetime | None):
        raise UsageError(f"expires must be a datetime with a time zone, not {expires!r}")
    secret, users = token_types.new_secret(), rights["users"]
    body = {
        "name": name,
        "digest": digest_of(secret.encode()).hex(),
        "expires": moment_text(expires),
    }
    try:
        lists = {"may": _listed(rights["may"]), "users": None if users is None else _listed(users)}
        request = Request(
            "POST", TOKENS_PATH, msgspec.json.encode(body | rights | lists), is_timed=True
        )
    except (TypeError, UnicodeError) as error:
        raise UsageError(f"the token cannot be sent: {error}") from error
    advice = f"{plain_text(name)} may have been issued. If its name is in use now, revoke it"
    made = await _change(session, request, timeout_s, advice)
    return token_types.IssuedToken(
        secret=secret, token=made.tokens[0], behind=made.behind, name_reused=made.name_reused
    )


async def revoke_token(session: Session, name: str, timeout_s: float | None) -> TokensChanged:
    """Revoke a token by its name, its digest or its secret."""
    if not name:
        raise UsageError("name must not be empty")
    if _SECRET.fullmatch(name):
        name = DIGEST_PREFIX + digest_of(name.encode()).hex()
    elif (found := _DIGEST.fullmatch(name)) is not None:
        name = DIGEST_PREFIX + found[1].lower()
    request = Request("DELETE", f"{TOKENS_PATH}/{path_segment(name)}", is_timed=True)
    advice = (
        f"{name} may still be valid. Repeat the revocation, "
        "or see docs/operate/access.md#block-a-token-without-a-quorum"
    )
    return await _change(session, request, timeout_s, advice)


async def _change(
    session: Session, request: Request, timeout_s: float | None, advice: str
) -> TokensChanged:
    call = session.call(timeout_s)
    try:
        return decode_body(await session.transport.exchange(request, call), TokensChanged)
    except (UnavailableError, RejectedError) as error:
        # A retry can be rejected although the change was made, as when a token revokes itself.
        if call.may_be_recorded and not isinstance(error, _DECIDED):
            raise UnknownChangeFateError(f"{advice}: {error}") from error
        raise


def _listed(values: str | Iterable[str]) -> list[str]:
    return [values] if isinstance(values, str) else list(values)
