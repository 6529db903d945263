"""Delays a request at a starting node, until the node can check the request's token."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from bitnexus.node.api.http.jobs import Job
from bitnexus.node.api.problems import (
    HANDLED_ERRORS,
    ProblemKind,
    error_reply,
    problem_reply,
    retryable_problem,
)
from bitnexus.node.system.aio.failure_guard import Guard

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.node.api.http.jobs import JobOwner, Requester
    from bitnexus.node.api.http.routing import RouteMatch
    from bitnexus.node.api.reply import Reply

UNTIMED_S: Final = 1.0
"""How long a request waits if its route has no `timeout_ms`."""


def catching_up(cause: str = "") -> Reply:
    """Return the 503 response of a node that cannot check a token yet."""
    detail = "this node cannot check the token until it has caught up, and has accepted nothing"
    detail += f": {cause}" if cause else ""
    return problem_reply(retryable_problem(ProblemKind.UNAVAILABLE, detail))


def needs_quorum(call: RouteMatch) -> bool:
    """Return True unless a request only reads what this node has now."""
    assert call.route is not None
    query = call.query
    return (
        call.route.method != "GET"
        or ("consistency" in query and query.choice("consistency") == "linearizable")
        or ("min_index" in query and query.optional_integer("min_index") is not None)
    )


class DeferredJob(Job):
    """One request that starts again after a read barrier, or gets 503 at its deadline."""

    def __init__(
        self, service: JobOwner, connection: Requester, call: RouteMatch, resume: Callable[[], None]
    ) -> None:
        super().__init__(service)
        self._connections.append(connection)
        connection.job = self
        connection.trace.enter("leader")
        self._cancel = service.start(self._wait(call, resume)).cancel

    def leave(self, connection: Requester) -> None:
        """Stop waiting."""
        self._connections.remove(connection)
        self._cancel()

    async def _wait(self, call: RouteMatch, resume: Callable[[], None]) -> None:
        node, query = self._service.api.node, call.query
        with Guard(partial(self.fail, self._connections)):
            if cause := node.token_state.damage or node.obstacle:
                self.respond_all(catching_up(cause))
                return
            timeout_s = query.integer("timeout_ms") / 1000 if "timeout_ms" in query else UNTIMED_S
            try:
                await node.read_barrier(timeout_s=timeout_s)
            except HANDLED_ERRORS as error:
                is_read = "consistency" in query and needs_quorum(call)
                self.respond_all(error_reply(error) if is_read else catching_up(str(error)))
                return
            node.token_state.note_caught_up()
            if self._connections and self._connections[0].job is self:
                resume()
