"""Handlers that issue, revoke and list tokens. Any member serves them, and they are idempotent."""

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from datetime import UTC
from operator import attrgetter
from typing import Final

from msgspec.structs import asdict, replace

from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.api.access.valid_tokens import ValidTokens
from bitnexus.node.api.handlers.changes import decode_change
from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.handlers.reads import READ_PARAMETERS, barrier
from bitnexus.node.api.messages.problems import (
    ProblemError,
    ProblemKind,
    fault_error,
    make_problem,
    refusal_problem,
)
from bitnexus.node.api.messages.query import ChoiceParam, Parameter, TextParam
from bitnexus.node.api.messages.reply import Reply, json_reply
from bitnexus.node.config import ConfigError
from bitnexus.node.keys.access import check_new_scope, granted_client
from bitnexus.node.keys.chain_tokens import (
    TOKENS_FORMAT,
    Change,
    Entry,
    Issue,
    Objection,
    Revoke,
    digest_in_use,
    name_in_use,
)
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.outcomes import RefusedError
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import (
    DIGEST_PREFIX,
    ApiToken,
    NewToken,
    TokenEvent,
    TokenGrant,
    TokenPage,
    TokensChanged,
    TokenStatus,
    booking_limit,
)

PAGE_TOKENS: Final = 100
LIST_PARAMETERS: Final[tuple[Parameter, ...]] = (
    ChoiceParam("all", ("false", "true"), "`true` includes expired and revoked tokens"),
    TextParam("after", "The `next` of the previous page"),
    *READ_PARAMETERS,
)

_PAGE_PATTERNS: Final = 2_000
"""A page ends early after this many scope patterns, because each is validated again."""
_PAGE_ENTRIES: Final = 5_000
"""A page ends early after this many tokens, even if it omits all of them as ended."""
_OK: Final = 200
_CREATED: Final = 201
_DIGEST: Final = re.compile(f"{DIGEST_PREFIX}([0-9a-f]{{64}})")
_CURSOR: Final = re.compile("(file|chain)-([0-9]{1,12})")
_NO_ACCESS_FILE: Final = Objection(
    "no-access-file",
    "this node has no access file, so it requires no tokens and manages none. Set access_file",
)


async def issue_token(api: ApiContext, request: ApiRequest) -> Reply:
    """Issue a token. A repeated request gets the same token."""
    tokens, grant = _tokens_of(api), _read_grant(request.body)
    await _catch_up(api, request)
    digest = bytes.fromhex(grant.digest)

    async def is_issued() -> bool:
        entry = await api.node.token_registry.entry(digest)
        return entry is not None and entry.grant == grant and entry.revoked is None

    if not await is_issued():
        _check_new(tokens, grant)
        change = Issue(token=grant, by=request.client.name, by_digest=request.digest.hex())
        objection = await _record(api, request, change)
        if objection is not None and not await is_issued():  # a concurrent repetition can win
            raise _refusal(objection)
    changed = await _changed(api, request, [await _shape(api, digest)])
    return json_reply(_CREATED, replace(changed, name_reused=_is_name_reused(tokens, grant)))


async def revoke_token(api: ApiContext, request: ApiRequest) -> Reply:
    """Revoke the tokens with a name, or one digest. A repeated request gets the revoked token."""
    tokens = _tokens_of(api)
    await _catch_up(api, request)
    name, digests = await _find(api, request.path["name"])
    # The response must not depend on the block of the issue, which may be damaged.
    earlier = {one: tokens.state.chain.live_entries.get(one) for one in digests}
    if pending := [one.hex() for one in digests if not tokens.state.chain.is_revoked(one)]:
        change = Revoke(
            name=name,
            digests=tuple(pending),
            by=request.client.name,
            by_digest=request.digest.hex(),
        )
        if (objection := await _record(api, request, change)) is not None:
            raise _refusal(objection)
    shapes = [await _shape(api, one, earlier[one]) for one in digests]
    return json_reply(_OK, await _changed(api, request, shapes))


async def list_tokens(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with a page of the tokens in this node's access file and in the chain."""
    tokens, query = _tokens_of(api), request.query
    cursor = _CURSOR.fullmatch(query.text("after") or "file-0")
    if cursor is None:
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.after", "is not the `next` of a page")
    read_index = await barrier(api.node, request)
    includes_ended = query.choice("all") == "true"
    places = _candidates(tokens, cursor[1], int(cursor[2]), includes_ended=includes_ended)
    page: list[ApiToken] = []
    following, patterns = None, 0
    for scanned, (source, at, digest) in enumerate(places):
        if len(page) == PAGE_TOKENS or patterns >= _PAGE_PATTERNS or scanned == _PAGE_ENTRIES:
            following = f"{source}-{at}"
            break
        if includes_ended or _status(tokens, digest) in {"valid", "blocked"}:
            page.append(token := await _shape(api, digest))
            patterns += len(token.users or ())
    return json_reply(_OK, TokenPage(tokens=page, next=following, read_index=read_index))


def _candidates(
    tokens: ValidTokens, source: str, first: int, *, includes_ended: bool
) -> Iterator[tuple[str, int, bytes]]:
    """Yield the cursor and the digest of each token that a listing may include, in order."""
    chain, in_file = tokens.state.chain, sorted(tokens.file.listed)
    if source == "file":
        for at in range(first, len(in_file)):
            if chain.history.find(in_file[at]) is None:
                yield "file", at, in_file[at]
        first = 0
    numbers: Iterable[int] = range(first, len(chain.history))
    if not includes_ended:
        # The access file keeps a token valid that has expired in the chain.
        in_both = filter(None, map(chain.history.find, in_file))
        kept = sorted({*map(attrgetter("number"), (*chain.live_entries.values(), *in_both))})
        numbers = kept[bisect_left(kept, first) :]
    for number in numbers:
        yield "chain", number, chain.history.at(number).digest


def _tokens_of(api: ApiContext) -> ValidTokens:
    if api.tokens is None:
        raise _refusal(_NO_ACCESS_FILE)
    return api.tokens


def _read_grant(body: bytes) -> TokenGrant:
    """Decode and validate a new token, and normalize it so that a repetition compares equal."""
    fields = asdict(decode_change(body, NewToken))
    all_accounts = fields.pop("all_accounts")
    grant = TokenGrant(**fields)
    try:
        granted_client(grant)
        check_new_scope(grant.may, is_scoped=grant.users is not None, all_accounts=all_accounts)
        expires = None if grant.expires is None else grant.expires.astimezone(UTC)
    except ConfigError as error:
        raise fault_error(ProblemKind.INVALID_CONTENT, f"$.{error.key}", error.detail) from None
    except OverflowError:
        raise fault_error(ProblemKind.INVALID_CONTENT, "$.expires", "is out of range") from None
    rights = tuple(one for one in Right if one in grant.may)
    days = booking_limit(grant.booking_days, is_scoped=grant.users is not None)
    return replace(grant, may=rights, expires=expires, booking_days=days)


async def _catch_up(api: ApiContext, request: ApiRequest) -> None:
    await api.node.read_barrier(timeout_s=request.begin_submit())
    await api.node.require_format(TOKENS_FORMAT, timeout_s=request.begin_submit())


def _check_new(tokens: ValidTokens, grant: TokenGrant) -> None:
    """Raise ProblemError if a new token has expired, or collides with the access file."""
    if grant.expires is not None and grant.expires.timestamp() <= tokens.now_s():
        raise fault_error(ProblemKind.INVALID_CONTENT, "$.expires", "is in the past")
    digest = bytes.fromhex(grant.digest)
    if digest in tokens.file.listed or digest in tokens.file.revoked:
        raise _refusal(digest_in_use())
    if any(one.name == grant.name and key in tokens for key, one in tokens.file.listed.items()):
        raise _refusal(name_in_use(grant.name))


def _is_name_reused(tokens: ValidTokens, grant: TokenGrant) -> bool:
    """Return True if the chain or the access file has another token with an issued token's name."""
    digest = bytes.fromhex(grant.digest)
    entry = tokens.state.chain.live_entries.get(digest)
    return (entry is not None and entry.is_name_reused) or any(
        client.name == grant.name and key != digest for key, client in tokens.file.listed.items()
    )


async def _find(api: ApiContext, text: str) -> tuple[str | None, list[bytes]]:
    """Return the name and the digests of the tokens that a name or a digest identifies."""
    tokens = _tokens_of(api)
    folded, listed = tokens.state.chain, tokens.file.listed
    if (found := _DIGEST.fullmatch(text)) is not None:
        digest = bytes.fromhex(found[1])
        known = await api.node.token_registry.entry(digest) or listed.get(digest)
        return None if known is None else known.name, [digest]
    digests = [key for key, one in listed.items() if one.name == text]
    digests = [key for key in digests if not folded.is_revoked(key)]
    if (live := folded.live_digest(text)) is not None and live not in digests:
        digests.append(live)
    if not digests and (newest := folded.history.newest(text)) is not None:
        digests.append(newest.digest)
    if not digests:
        digests = [key for key, one in listed.items() if one.name == text]
    if not digests:
        detail = f"neither the chain nor this node's access file has a token named {text!r:.80}"
        raise ProblemError(make_problem(ProblemKind.NOT_FOUND, detail))
    return text, digests


async def _record(api: ApiContext, request: ApiRequest, change: Issue | Revoke) -> Objection | None:
    """Commit a change unless it would be ignored. Return why it has no effect, or None."""
    tokens = _tokens_of(api)
    if (objection := tokens.state.chain.objection(change, tokens.now_s())) is not None:
        return objection
    try:
        return await api.node.token_registry.record(change, timeout_s=request.begin_submit())
    except InvalidTransactionError as error:
        raise fault_error(ProblemKind.INVALID_CONTENT, "$", error.detail) from None
    except RefusedError as error:
        raise ProblemError(replace(refusal_problem(error.refusal), id=None)) from None


def _refusal(objection: Objection) -> ProblemError:
    kind = ProblemKind.CHANGE_REFUSED
    return ProblemError(make_problem(kind, objection.detail, reason=objection.reason))


async def _changed(api: ApiContext, request: ApiRequest, shapes: list[ApiToken]) -> TokensChanged:
    """Wait briefly for the other members, and return the changed tokens."""
    index = max(one.index for shape in shapes for one in (shape.issued, shape.revoked) if one)
    behind = await api.node.token_registry.members_behind(index, timeout_s=request.begin_submit())
    return TokensChanged(tokens=shapes, behind=behind)


def _status(tokens: ValidTokens, digest: bytes) -> TokenStatus:
    if tokens.state.chain.is_revoked(digest):
        return "revoked"
    client = tokens.file.listed.get(digest) or tokens.state.chain.live.get(digest)
    if client is None or client.is_expired(tokens.now_s()):
        return "expired"
    is_blocked = digest in tokens.file.revoked and digest not in tokens.file.listed
    return "blocked" if is_blocked else "valid"


async def _shape(api: ApiContext, digest: bytes, earlier: Entry | None = None) -> ApiToken:
    tokens = _tokens_of(api)
    client, status = tokens.file.listed.get(digest), _status(tokens, digest)
    entry = Entry(0, None)
    if tokens.state.chain.history.find(digest) is not None:
        entry = await api.node.token_registry.entry(digest, earlier) or entry
    if client is None and entry.grant is not None:
        client = granted_client(entry.grant)
    expires = None if client is None else client.expires
    return ApiToken(
        name=entry.name if client is None else client.name,
        digest=digest.hex(),
        status=status,
        may=[right for right in Right if client is not None and right in client.may],
        users=None if client is None or client.users is None else client.users.patterns,
        strict_ids=client is not None
        and client.users is not None
        and (client.strict_ids or Right.RECORD not in client.may),
        expires=None
        if expires is None
        else expires.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z"),
        booking_days=None if client is None else client.booking_days,
        issued=_event(entry.issued),
        revoked=_event(entry.revoked),
    )


def _event(change: Change | None) -> TokenEvent | None:
    if change is None:
        return None
    timestamp = time_text(change.timestamp_us)
    return TokenEvent(by=change.by, index=change.block_index, timestamp=timestamp)
