"""Delays a request at a node that is starting or behind, until the node can check the token."""

from collections.abc import Callable
from functools import partial
from typing import Final

from bitnexus.node.api.http.jobs import Job, JobOwner, Requester
from bitnexus.node.api.http.routing import RouteMatch
from bitnexus.node.api.messages.problems import (
    HANDLED_ERRORS,
    ProblemKind,
    error_reply,
    problem_reply,
    retryable_problem,
)
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.api.routes import RouteKind
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.aio.failure_guard import Guard

UNTIMED_S: Final = 1.0
"""How long a request waits if its route has no `timeout_ms`."""
_CLUSTER: Final = "/api/v1/cluster"
_DIAGNOSTICS: Final = frozenset({_CLUSTER, "/metrics"})


def catching_up(cause: str = "") -> Reply:
    """Return the 503 response of a node that cannot check a token yet."""
    detail = "this node cannot check the token until it has caught up, and has accepted nothing"
    detail += f": {cause}" if cause else ""
    return problem_reply(retryable_problem(ProblemKind.UNAVAILABLE, detail))


def must_catch_up(node: Node, call: RouteMatch) -> bool:
    """Return True if a request must wait, because its known token may have been revoked.

    Such a token must neither write nor read newer data. It can read what the node has now, because
    a recovery depends on that.
    """
    route, query, state = call.route, call.query, node.token_state
    assert route is not None
    if state.damage is not None:
        return route.path not in _DIAGNOSTICS
    if state.is_current and (node.obstacle or route.path.startswith(_CLUSTER)):
        return False  # a halted node applies nothing, and only a leader changes the cluster
    if route.method != "GET":
        return not (route.records and node.no_space_reason)  # a full disk refuses the write
    if "consistency" not in query:
        return False
    is_newer = (query.optional_integer("min_index") or 0) > node.applied_index
    return is_newer or query.choice("consistency") == "linearizable"


class DeferredJob(Job):
    """One request that starts again after a read barrier, or gets 503 at its deadline."""

    def __init__(
        self,
        service: JobOwner,
        connection: Requester,
        call: RouteMatch,
        resume: Callable[[], None],
        *,
        is_known: bool,
    ) -> None:
        """Start waiting. `is_known` is True if the node accepts the token in its present state."""
        super().__init__(service, RouteKind.READ)
        self._is_known = is_known
        self._requests[connection] = None
        connection.job = self
        connection.trace.enter("leader")
        self._task = service.start(self._wait(call, resume))

    async def _wait(self, call: RouteMatch, resume: Callable[[], None]) -> None:
        node, query = self._service.api.node, call.query
        with Guard(partial(self.fail, self._requests)):
            cause = node.token_state.damage or node.obstacle
            if not cause and not self._is_known and node.token_state.is_behind:
                cause = node.no_space_reason  # the node cannot save the token's block
            if cause:
                self.respond_all(catching_up(cause))
                return
            timeout_s = query.integer("timeout_ms") / 1000 if "timeout_ms" in query else UNTIMED_S
            try:
                await node.read_barrier(timeout_s=timeout_s)
            except HANDLED_ERRORS as error:
                is_read = "consistency" in query and must_catch_up(node, call)
                self.respond_all(error_reply(error) if is_read else catching_up(str(error)))
                return
            node.token_state.note_caught_up()
            if any(connection.job is self for connection in self._requests):
                resume()
