"""Sends the administrative changes of the tokens, the members and the leadership.

A change of the tokens is idempotent. Any other change has no id, and is retried only if it was
certainly not applied: the node was unreachable, was not the leader, or returned a transient
refusal. Otherwise the outcome is reported as unknown. To make that rare, the client first checks
that the node is alive, because a frozen node would accept the request and never respond.
"""

import re
from datetime import datetime
from typing import Any, Final
from urllib.parse import urljoin

import msgspec

from bitnexus.consensus.membership.rules import TRANSIENT_REFUSALS
from bitnexus.node.client import errors
from bitnexus.node.client.calls.arguments import checking_arguments, moment_text, path_segment
from bitnexus.node.client.calls.session import Session
from bitnexus.node.client.errors import ProtocolError, UnknownChangeFateError, UsageError
from bitnexus.node.client.policy import failover, outcomes
from bitnexus.node.client.policy.failover import Attempt, Call, Effect, Failure
from bitnexus.node.client.policy.messages import ReadError, Request, Response
from bitnexus.node.client.policy.urls import origin_of
from bitnexus.node.client.transport.http_transport import HttpTransport
from bitnexus.node.protocol import token_types
from bitnexus.node.protocol.input.texts import plain_text
from bitnexus.node.protocol.outgoing import check_secret_transport
from bitnexus.node.protocol.problem_kinds import ProblemKind
from bitnexus.node.protocol.token_types import DIGEST_PREFIX, TOKENS_PATH, TokensChanged, digest_of

MAX_MOVES: Final = 3
"""The maximum number of redirects to follow in one attempt."""

_REDIRECT: Final = 307
_REFUSED: Final = 409
_NOT_MADE: Final = frozenset({ProblemKind.NO_LEADER, ProblemKind.UNAVAILABLE, ProblemKind.TOO_SLOW})
_PAUSE_S: Final = 0.2
_ALIVE: Final = Request("GET", "/livez")
"""Every node serves this request immediately and without authentication."""
_UNKNOWN: Final = "the change may have been applied"
_SECRET: Final = re.compile(r"bnx_[A-Za-z0-9_-]{43}")
_DIGEST: Final = re.compile(rf"(?:{DIGEST_PREFIX})?([0-9a-f]{{64}})", re.IGNORECASE)
_DECIDED: Final = (errors.ChangeRefusedError, errors.ConflictError, errors.NotFoundError)
"""The errors that follow from the tokens in the chain, whatever earlier attempts have done."""


async def issue_token(
    session: Session, name: str, fields: dict[str, Any], timeout_s: float | None
) -> token_types.IssuedToken:
    """Create a secret, and send its digest with the other `fields` of the request."""
    if not isinstance(expires := fields["expires"], datetime | None):
        raise UsageError(f"expires must be a datetime with a time zone, not {expires!r}")
    secret = token_types.new_secret()
    body = fields | {"name": name, "digest": digest_of(secret.encode()).hex()}
    body["expires"] = moment_text(expires)
    with checking_arguments("the token cannot be sent: "):
        for field in ("may",) if fields["users"] is None else ("may", "users"):
            body[field] = [body[field]] if isinstance(body[field], str) else list(body[field])
        request = Request("POST", TOKENS_PATH, msgspec.json.encode(body), is_timed=True)
    advice = f"{plain_text(name)} may have been issued. If its name is in use now, revoke it"
    made = await _change_tokens(session, request, timeout_s, advice)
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
    return await _change_tokens(session, request, timeout_s, advice)


async def _change_tokens(
    session: Session, request: Request, timeout_s: float | None, advice: str
) -> TokensChanged:
    call = session.call(timeout_s)
    try:
        return outcomes.decode_body(await session.transport.exchange(request, call), TokensChanged)
    except (errors.UnavailableError, errors.RejectedError) as error:
        # A retry can be rejected although the change was made, as when a token revokes itself.
        if call.may_be_recorded and not isinstance(error, _DECIDED):
            raise UnknownChangeFateError(f"{advice}: {error}") from error
        raise


async def change_cluster(http: HttpTransport, request: Request, call: Call) -> Response:
    """Return the leader's response to a change. For the errors, see `LedgerClient.add_member`."""
    call.is_idempotent, call.attempt_s = False, failover.SILENCE_S
    responses: list[Response] = []

    async def work(attempt: Attempt) -> Response:
        try:
            responses.append(response := await _follow(http, request, attempt, call))
        except ReadError as error:
            if attempt.effect is Effect.UNKNOWN:
                raise UnknownChangeFateError(f"{_UNKNOWN}: {attempt.url}: {error}") from error
            raise
        return response

    try:
        return await http.run(call, work, _failure_in)
    except errors.UnavailableError as error:
        if call.may_be_recorded:
            raise UnknownChangeFateError(f"{_UNKNOWN}: {error}") from error
        if responses and responses[-1].status_code == _REFUSED:
            return responses[-1]
        raise


async def _follow(http: HttpTransport, request: Request, attempt: Attempt, call: Call) -> Response:
    """Send the request and follow redirects. Raises RequestError."""
    moves = 0
    while True:
        if moves or len(http.urls) > 1:
            await http.send(_ALIVE, attempt, None)
        response = await http.send(request, attempt, call)
        if response.status_code != _REDIRECT or (moves := moves + 1) > MAX_MOVES:
            return response
        attempt.effect, attempt.url = Effect.NOT_SENT, _location(response, request)
        if http.has_token:
            leader = origin_of(attempt.url)
            with checking_arguments(f"{response.host} redirected to the leader: "):
                check_secret_transport(leader.scheme, leader.host)


def _failure_in(response: Response) -> Failure | None:
    """Return a failure if a retry is safe and may succeed. Raises UnknownChangeFateError."""
    problem = outcomes.problem_of(response)
    if problem.status == _REDIRECT:
        advice = "but a different node responds at that address; pass the leader's URL with --node"
        return Failure(f"{problem.detail}, {advice}", may_be_recorded=False)
    if outcomes.kind_of(problem) in _NOT_MADE:
        return Failure(problem.detail, may_be_recorded=False)
    if problem.status in outcomes.RETRIED or outcomes.may_hide_outcome(problem):
        raise UnknownChangeFateError(f"{_UNKNOWN}: {problem.detail}")
    if problem.status == _REFUSED and problem.reason in TRANSIENT_REFUSALS:
        return Failure(problem.detail, may_be_recorded=False, retry_after_s=_PAUSE_S, is_busy=True)
    return None


def _location(response: Response, request: Request) -> str:
    """Return the base URL of a redirect's target. The caller rebuilds the query string."""
    if not (location := response.headers.get("location")):
        raise ProtocolError(f"{response.host} sent a redirect without a Location header")
    target = urljoin(response.url + request.path, location).partition("?")[0]
    if response.url.startswith("https:") and target.startswith("http:"):
        # Nodes behind a TLS proxy redirect to http. Keep TLS, to protect the client's token.
        target = target.replace("http:", "https:", 1)
    url = target.removesuffix(request.path)
    if url == target:
        raise ProtocolError(f"{response.host} redirected to an unexpected path: {target}")
    try:
        origin_of(url)
    except ValueError as error:
        raise ProtocolError(f"{response.host} redirected to an invalid URL: {error}") from error
    return url
