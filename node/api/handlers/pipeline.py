"""Connects HTTP requests to the write pipeline of `runtime.writes.pipeline`.

A write is decoded, authorized, submitted and rendered. If its route has a `WriteBatching`, the
server runs these stages for a list of requests, without a task. A request that must wait, or is
rejected, continues in the route's handler, which calls the same functions with a list of one.
"""

from collections.abc import Awaitable, Callable, Sequence
from itertools import repeat
from typing import Final, NamedTuple

from bitnexus.consensus.accounts.signatures import verify_signatures
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.api.decoding.operation_decoder import Requested
from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, fault_error, full_problem
from bitnexus.node.api.messages.query import IntParam, Query
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.protocol.outcomes import Decided, NodeReceipt, Outcome, Wait
from bitnexus.node.protocol.shapes import MAX_TIMEOUT_MS
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.reporting.audit_log import AuditedSubmit, Sender, audited_places
from bitnexus.node.runtime.writes.pipeline import Submit

type Requests = Sequence[ApiRequest]
type Rendered = Sequence[Reply | Callable[[], Awaitable[Reply]]]

DEFAULT_TIMEOUT_MS: Final = 10_000
TIMEOUT: Final = IntParam(
    "timeout_ms", 1, MAX_TIMEOUT_MS, DEFAULT_TIMEOUT_MS, "The maximum wait in milliseconds"
)


class WriteBatching(NamedTuple):
    """The stages of a route whose requests have one transaction each. No stage waits."""

    accepts: Callable[[ApiRequest], bool]
    """Returns False if a request must go to the handler at once."""
    admit: Callable[[Node, Requests], Sequence[Requested | None]]
    """Decodes and authorizes requests. None leaves a request to the route's handler."""
    render: Callable[[ApiContext, Requests, Sequence[Requested], Sequence[Outcome]], Rendered]
    """Returns each response, or a coroutine function if the response must read the chain."""
    operation: str | None = None
    """The kind of operation. Plain records have none and no author, so clients share a batch."""


class SubmitLog:
    """Records one submit in the audit log and in the traces, which also mark the replays.

    The submit has either one request, or one request for each transaction.
    """

    def __init__(
        self, node: Node, requests: Requests, raws: Sequence[bytes], writes: Sequence[Requested]
    ) -> None:
        """Log the start of the submit. `writes` describes `raws`, unless they are records."""
        self._applied_index = node.applied_index
        self._traces = traces = [request.trace for request in requests]
        for trace, raw in zip(traces, raws, strict=False):
            trace.submit(raw)
        each = len(raws) // len(requests)
        senders = {
            slot: Sender(requests[slot // each].client.name, traces[slot // each].ids)
            for slot in audited_places(node, writes, [trace.is_audited for trace in traces] * each)
        }
        self._audit = AuditedSubmit(node, senders, raws, writes) if senders else None

    def settle(self, slot: int, outcomes: Sequence[Outcome]) -> None:
        """Log the outcomes of one request, or of consecutive requests that share a block."""
        if self._audit is not None:
            self._audit.settle(slot, outcomes)
        are_replays = all(map(_is_replay, outcomes, repeat(self._applied_index)))
        for trace in self._traces[slot : slot + len(outcomes)]:
            trace.settle(is_replay=are_replays)

    def abandon(self, slots: Sequence[int], *, is_refused: bool = False) -> None:
        """Log that some outcomes are no longer awaited, or that a signature was invalid."""
        if self._audit is not None:
            self._audit.abandon(slots, is_refused=is_refused)


def new_submit(
    node: Node,
    requests: Requests,
    raws: Sequence[bytes],
    writes: Sequence[Requested],
    *,
    author: str,
    is_ordered: bool = False,
) -> Submit:
    """Create the logged submit of one request, or of one request for each transaction."""
    log, wait = SubmitLog(node, requests, raws, writes), _wait_of(requests[0].query)
    return Submit(node, raws, wait=wait, is_ordered=is_ordered, author=author, log=log)


async def submit(
    api: ApiContext,
    request: ApiRequest,
    raws: Sequence[bytes],
    path_of: Callable[[int], str],
    *,
    author: str,
    is_ordered: bool,
    writes: Sequence[Requested] = (),
) -> list[Outcome]:
    """Submit one request's transactions. Raises ProblemError if a signature is invalid.

    `path_of` locates a transaction in the request's body.
    """
    node, left_s = api.node, request.begin_submit()
    call = new_submit(node, [request], raws, writes, author=author, is_ordered=is_ordered)
    try:
        return await call.outcomes(left_s)
    except InvalidTransactionError:
        for place, raw in enumerate(raws):
            await api.fair.take(request.source)
            _check_signatures(node, raw, path_of(place))
        raise


async def refuse_slowly_while_full(api: ApiContext) -> None:
    """Refuse at a limited rate, because a client that ignores Retry-After resends immediately."""
    if api.node.is_full:
        await api.refusals.take()
        raise ProblemError(full_problem())


def _wait_of(query: Query) -> Wait:
    """Return the event that a write waits for. Only records can choose it."""
    return Wait(query.choice("wait")) if "wait" in query else Wait.COMMITTED


def _is_replay(outcome: Outcome, applied_index: int) -> bool:
    receipt = outcome.receipt if type(outcome) is Decided else outcome
    return type(receipt) is NodeReceipt and receipt.index <= applied_index


def _check_signatures(node: Node, raw: bytes, path: str) -> None:
    try:
        verify_signatures(node.cluster_id, raw)
    except InvalidTransactionError as error:
        place = f"{path}.{error.field}"
        raise fault_error(ProblemKind.INVALID_CONTENT, place, error.detail) from None
