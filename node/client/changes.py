"""Sends a membership change or leadership transfer to the leader.

A change has no id and is not idempotent. It is retried only if it was certainly not applied: the
node was unreachable, was not the leader, or returned a transient refusal. Otherwise the outcome is
reported as unknown. To make that rare, the client checks that a node is alive before it sends the
change, because a frozen node would accept the request and never respond.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import urljoin

from msgspec.structs import replace

from bitnexus.consensus.membership.rules import TRANSIENT_REFUSALS
from bitnexus.node.client.environment import check_plain_http
from bitnexus.node.client.errors import ProtocolError, UnknownChangeFateError, UsageError
from bitnexus.node.client.http import ConnectError, RequestError, origin_of
from bitnexus.node.client.retrying import (
    RETRIED,
    Failure,
    OutOfTimeError,
    Request,
    may_hide_outcome,
    problem_of,
)
from bitnexus.node.protocol.problem_kinds import TYPE_PREFIX, ProblemKind

if TYPE_CHECKING:
    from bitnexus.node.client.http import Response
    from bitnexus.node.client.retrying import Attempts, HttpNodes
    from bitnexus.node.protocol.shapes import Problem

MAX_MOVES: Final = 3
"""The maximum number of redirects to follow in one attempt."""

_OK: Final = range(200, 300)
_REDIRECT: Final = 307
_REFUSED: Final = 409
_NOT_MADE: Final = frozenset(
    TYPE_PREFIX + kind
    for kind in (ProblemKind.NO_LEADER, ProblemKind.UNAVAILABLE, ProblemKind.TOO_SLOW)
)
_PAUSE_S: Final = 0.2
_ALIVE: Final = "/livez"
"""Every node serves this path immediately and without authentication."""


class _LivenessError(Exception):
    """A node failed the liveness check, so the change was not sent to it."""


async def make_change(nodes: HttpNodes, request: Request, attempts: Attempts) -> Response:
    """Send the change and return the leader's response, which may be a refusal.

    Raises:
        UnavailableError: no leader was found in time. Nothing was changed.
        UnknownChangeFateError: the change may have been applied.
    """
    answer_s = nodes.silence_s
    request = replace(request, calls=attempts.calls, lookups=attempts.lookups)
    while True:
        url = nodes.urls[attempts.begin()]
        response: Response | None = None
        try:
            response = await _follow(nodes, url, request, attempts, answer_s=answer_s)
        except _LivenessError as error:
            failure = Failure(str(error), may_be_recorded=False, is_unreachable=True)
            answer_s *= 2  # the link may be slow
        except ConnectError as error:
            failure = Failure(_describe(error), may_be_recorded=False, is_unreachable=True)
        except RequestError as error:
            detail = f"the change may have been applied: {_describe(error)}"
            raise UnknownChangeFateError(detail) from error
        else:
            problem = None if response.status_code in _OK else problem_of(response)
            if problem is None or not _may_try_again(problem):
                return response
            detail = problem.detail
            if problem.status == _REDIRECT:
                detail += (
                    ", but a different node responds at that address; pass the leader's URL "
                    "with --node"
                )
            # After a refusal by the leader, wait. After any other failure, try the next node.
            pause_s = _PAUSE_S if problem.status == _REFUSED else None
            failure = Failure(detail, may_be_recorded=False, retry_after_s=pause_s)
        try:
            await attempts.prepare_retry(failure)
        except OutOfTimeError:
            if response is not None and response.status_code == _REFUSED:
                return response
            raise


async def _follow(
    nodes: HttpNodes, url: str, request: Request, attempts: Attempts, *, answer_s: float
) -> Response:
    """Send the request and follow redirects. Raises RequestError or _LivenessError."""
    if nodes.count > 1:
        await _check_alive(nodes, url, attempts, answer_s)
    response = await nodes.attempt(url, request, attempts.left_s())
    for _ in range(MAX_MOVES):
        if response.status_code != _REDIRECT:
            break
        url = _location(response, request)
        if nodes.has_token and (leader := origin_of(url)).scheme == "http":
            try:
                check_plain_http(leader.host)
            except ValueError as error:
                raise UsageError(f"{response.host} redirected to the leader: {error}") from None
        await _check_alive(nodes, url, attempts, answer_s)
        response = await nodes.attempt(url, request, attempts.left_s())
    return response


async def _check_alive(nodes: HttpNodes, url: str, attempts: Attempts, answer_s: float) -> None:
    """Raise _LivenessError unless the node responds in time, with any status."""
    answer_s = min(answer_s, attempts.left_s())
    try:
        async with nodes.waits.within(answer_s):
            await nodes.attempt(url, Request("GET", _ALIVE, lookups=attempts.lookups), answer_s)
    except TimeoutError:
        raise _LivenessError(f"{url}: no response within {answer_s:g} s") from None
    except RequestError as error:
        raise _LivenessError(_describe(error)) from error


def _describe(error: RequestError) -> str:
    """Format an error with its URL, which may be the target of a redirect."""
    return f"{error.url}: {type(error).__name__} {error}".rstrip()


def _may_try_again(problem: Problem) -> bool:
    """Return whether a retry is safe and may succeed. Raises UnknownChangeFateError."""
    if problem.status == _REDIRECT or problem.type in _NOT_MADE:
        return True
    if problem.status in RETRIED or may_hide_outcome(problem):
        raise UnknownChangeFateError(f"the change may have been applied: {problem.detail}")
    return problem.status == _REFUSED and problem.reason in TRANSIENT_REFUSALS


def _location(response: Response, request: Request) -> str:
    """Return the base URL of a redirect's target. The caller rebuilds the query string."""
    location = response.headers.get("location", "")
    if not location:
        raise ProtocolError(f"{response.host} sent a redirect without a Location header")
    target = urljoin(response.url, location).partition("?")[0]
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
