"""Sends a change of the cluster to the leader, and reports it where the outcome is unknown.

Unlike a transaction a change has no id, so it is made again only where it is certain that it was
not made: a node was not reached, said that it does not lead, or refused for a reason that passes.
Where a request may have arrived and no answer says what became of it, the caller must look. So that
this is rare, a node must say that it is there before it is sent a change: one that is frozen would
take it and be silent. Relies on `node.client.retrying` for the attempts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import urljoin

from bitnexus.consensus.membership.rules import TRANSIENT_REFUSALS
from bitnexus.node.api.problem_kinds import TYPE_PREFIX, ProblemKind
from bitnexus.node.client.errors import ProtocolError, UnknownChangeFateError
from bitnexus.node.client.http import ConnectError, RequestError, origin_of
from bitnexus.node.client.retrying import RETRIED, Failure, OutOfTimeError, Request, problem_of

if TYPE_CHECKING:
    from bitnexus.node.api.shapes import Problem
    from bitnexus.node.client.http import Response
    from bitnexus.node.client.retrying import Attempts, Nodes

MAX_MOVES: Final = 3
"""How often the nodes may send a call on, one after the other, before it begins anew."""

_OK: Final = range(200, 300)
_REDIRECT: Final = 307
_REFUSED: Final = 409
_NOT_MADE: Final = frozenset(
    TYPE_PREFIX + kind
    for kind in (ProblemKind.NO_LEADER, ProblemKind.UNAVAILABLE, ProblemKind.TOO_SLOW)
)
_PAUSE_S: Final = 0.2
_ALIVE: Final = "/livez"
"""Answered by every node and to everybody, and by nothing that takes its time."""


class _AbsentError(Exception):
    """A node did not say that it is there. It was sent no change."""


async def make_change(nodes: Nodes, request: Request, attempts: Attempts) -> Response:
    """Return the answer of the node that leads, which may be a refusal.

    Raises:
        UnavailableError: no node that leads was found in time; nothing is changed.
        UnknownChangeFateError: it may be changed.
    """
    answer_s = nodes.silence_s
    while True:
        url = nodes.urls[attempts.begin()]
        response: Response | None = None
        try:
            response = await _follow(nodes, url, request, attempts, answer_s=answer_s)
        except _AbsentError as error:
            failure = Failure(str(error), may_be_recorded=False, is_unreachable=True)
            answer_s *= 2  # it may be far away
        except ConnectError as error:
            failure = Failure(_words(error), may_be_recorded=False, is_unreachable=True)
        except RequestError as error:
            detail = f"the change may be made: {_words(error)}"
            raise UnknownChangeFateError(detail) from error
        else:
            problem = None if response.status_code in _OK else problem_of(response)
            if problem is None or not _may_try_again(problem):
                return response
            detail = problem.detail
            if problem.status == _REDIRECT:
                detail += ", but another node answers there; ask the leader itself with --node"
            # The leader's refusal is waited out; after any other one the next node is tried.
            pause_s = _PAUSE_S if problem.status == _REFUSED else None
            failure = Failure(detail, may_be_recorded=False, retry_after_s=pause_s)
        try:
            await attempts.go_on(failure)
        except OutOfTimeError:
            if response is not None and response.status_code == _REFUSED:
                return response
            raise


async def _follow(
    nodes: Nodes, url: str, request: Request, attempts: Attempts, *, answer_s: float
) -> Response:
    """Return the answer at the end of where the nodes send the call.

    Raises RequestError, and _AbsentError for a node beside which there is another to ask.
    """
    if nodes.count > 1:
        await _check_alive(nodes, url, min(answer_s, attempts.left_s()))
    response = await nodes.attempt(url, request, attempts.left_s())
    for _ in range(MAX_MOVES):
        if response.status_code != _REDIRECT:
            break
        url = _location(response, request)
        await _check_alive(nodes, url, min(answer_s, attempts.left_s()))
        response = await nodes.attempt(url, request, attempts.left_s())
    return response


async def _check_alive(nodes: Nodes, url: str, answer_s: float) -> None:
    """Raise _AbsentError for a node that does not answer at all; whatever it answers will do."""
    try:
        async with nodes.waits.within(answer_s):
            await nodes.attempt(url, Request("GET", _ALIVE), answer_s)
    except TimeoutError:
        raise _AbsentError(f"{url}: no answer within {answer_s:g} s") from None
    except RequestError as error:
        raise _AbsentError(_words(error)) from error


def _words(error: RequestError) -> str:
    """Return what went wrong, and where: a call may have been sent on."""
    return f"{error.url}: {type(error).__name__} {error}".rstrip()


def _may_try_again(problem: Problem) -> bool:
    """Whether a change is certainly not made and may be later; raises UnknownChangeFateError."""
    if problem.status == _REDIRECT or problem.type in _NOT_MADE:
        return True
    if problem.status in RETRIED:
        raise UnknownChangeFateError(f"the change may be made: {problem.detail}")
    return problem.status == _REFUSED and problem.reason in TRANSIENT_REFUSALS


def _location(response: Response, request: Request) -> str:
    """Return the node that a call is sent on to. The query is made anew: less time is left now."""
    location = response.headers.get("location", "")
    if not location:
        raise ProtocolError(f"{response.host} sends the call on and does not say where")
    target = urljoin(response.url, location).partition("?")[0]
    if response.url.startswith("https:") and target.startswith("http:"):
        # Where something in front of the nodes speaks TLS, they do not know of it. Without it
        # anybody on the way could read the client's token.
        target = target.replace("http:", "https:", 1)
    url = target.removesuffix(request.path)
    if url == target:
        raise ProtocolError(f"{response.host} sends the call to another one: {target}")
    try:
        origin_of(url)
    except ValueError as error:
        raise ProtocolError(f"{response.host} sends the call on to no node: {error}") from error
    return url
