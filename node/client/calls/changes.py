"""Sends a membership change or leadership transfer to the leader.

A change has no id and is not idempotent. It is retried only if it was certainly not applied: the
node was unreachable, was not the leader, or returned a transient refusal. Otherwise the outcome is
reported as unknown. To make that rare, the client checks that a node is alive before it sends the
change, because a frozen node would accept the request and never respond.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import urljoin

from bitnexus.consensus.membership.rules import TRANSIENT_REFUSALS
from bitnexus.node.client.environment import check_plain_http
from bitnexus.node.client.errors import (
    ProtocolError,
    UnavailableError,
    UnknownChangeFateError,
    UsageError,
)
from bitnexus.node.client.policy import failover
from bitnexus.node.client.policy.messages import ReadError, Request, Response
from bitnexus.node.client.policy.outcomes import RETRIED, kind_of, may_hide_outcome, problem_of
from bitnexus.node.client.policy.urls import origin_of
from bitnexus.node.protocol.problem_kinds import ProblemKind

if TYPE_CHECKING:
    from bitnexus.node.client.transport.http_transport import HttpTransport

MAX_MOVES: Final = 3
"""The maximum number of redirects to follow in one attempt."""

_REDIRECT: Final = 307
_REFUSED: Final = 409
_NOT_MADE: Final = frozenset({ProblemKind.NO_LEADER, ProblemKind.UNAVAILABLE, ProblemKind.TOO_SLOW})
_PAUSE_S: Final = 0.2
_ALIVE: Final = Request("GET", "/livez")
"""Every node serves this request immediately and without authentication."""
_UNKNOWN: Final = "the change may have been applied"


async def make_change(http: HttpTransport, request: Request, call: failover.Call) -> Response:
    """Send the change and return the leader's response, which may be a refusal.

    Raises:
        UnavailableError: no leader was found in time. Nothing was changed.
        UnknownChangeFateError: the change may have been applied.
    """
    call.is_idempotent, call.attempt_s = False, failover.SILENCE_S
    responses: list[Response] = []

    async def work(attempt: failover.Attempt) -> Response:
        try:
            responses.append(response := await _follow(http, request, attempt, call))
        except ReadError as error:
            if attempt.effect is failover.Effect.UNKNOWN:
                raise UnknownChangeFateError(f"{_UNKNOWN}: {attempt.url}: {error}") from error
            raise
        return response

    try:
        return await http.run(call, work, _failure_in)
    except UnavailableError as error:
        if call.may_be_recorded:
            raise UnknownChangeFateError(f"{_UNKNOWN}: {error}") from error
        if responses and responses[-1].status_code == _REFUSED:
            return responses[-1]
        raise


async def _follow(
    http: HttpTransport, request: Request, attempt: failover.Attempt, call: failover.Call
) -> Response:
    """Send the request and follow redirects. Raises RequestError."""
    moves = 0
    while True:
        if moves or len(http.urls) > 1:
            await http.send(_ALIVE, attempt, None)
        response = await http.send(request, attempt, call)
        if response.status_code != _REDIRECT or (moves := moves + 1) > MAX_MOVES:
            return response
        attempt.effect, attempt.url = failover.Effect.NOT_SENT, _location(response, request)
        if http.has_token and (leader := origin_of(attempt.url)).scheme == "http":
            try:
                check_plain_http(leader.host)
            except ValueError as error:
                raise UsageError(f"{response.host} redirected to the leader: {error}") from None


def _failure_in(response: Response) -> failover.Failure | None:
    """Return a failure if a retry is safe and may succeed. Raises UnknownChangeFateError."""
    problem = problem_of(response)
    if problem.status == _REDIRECT:
        advice = "but a different node responds at that address; pass the leader's URL with --node"
        return failover.Failure(f"{problem.detail}, {advice}", may_be_recorded=False)
    if kind_of(problem) in _NOT_MADE:
        return failover.Failure(problem.detail, may_be_recorded=False)
    if problem.status in RETRIED or may_hide_outcome(problem):
        raise UnknownChangeFateError(f"{_UNKNOWN}: {problem.detail}")
    if problem.status == _REFUSED and problem.reason in TRANSIENT_REFUSALS:
        return failover.Failure(
            problem.detail, may_be_recorded=False, retry_after_s=_PAUSE_S, is_busy=True
        )
    return None


def _location(response: Response, request: Request) -> str:
    """Return the base URL of a redirect's target. The caller rebuilds the query string."""
    location = response.headers.get("location", "")
    if not location:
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
