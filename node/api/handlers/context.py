"""The shared state that every handler receives together with the request.

A handler returns a `Reply` or an awaitable. It reports expected errors by raising one of
`problems.HANDLED_ERRORS`.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from bitnexus.node.api.access.valid_tokens import ValidTokens
from bitnexus.node.api.decoding.decode_limiter import BodyDecodeLimiter
from bitnexus.node.api.handlers.explorer import Explorer
from bitnexus.node.api.messages.reply import Reply, StreamReply
from bitnexus.node.api.messages.request import ApiRequest
from bitnexus.node.api.streams.events import EventFeed
from bitnexus.node.books.account_tree import AccountTree
from bitnexus.node.protocol.access_file import AccessFile
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.limits.fair_scheduling import FairScheduler, FairSemaphore
from bitnexus.node.system.limits.step_limiter import StepLimiter

__all__ = ["ApiContext", "ApiRequest", "Handler", "ReadBatching"]


@dataclass(frozen=True, slots=True)
class ApiContext:
    """The node, static content and limiters that all handlers of one server share."""

    node: Node
    explorer: Explorer
    openapi: bytes
    events: EventFeed
    more_metrics: Callable[[], Mapping[str, int]] = dict
    access_file: Callable[[], AccessFile | None] = lambda: None
    tokens: ValidTokens | None = None
    """The tokens that the server accepts, or None if it has no access file."""
    counts: Counter[int] = field(default_factory=Counter)
    """The number of responses by status code."""
    bodies: BodyDecodeLimiter = field(default_factory=BodyDecodeLimiter)
    refusals: StepLimiter = field(default_factory=lambda: StepLimiter(1))
    """Paces the rejection of submits while the queue is full."""
    fair: FairScheduler = field(default_factory=FairScheduler)
    """Schedules the event-loop work of all connections."""
    pages: FairSemaphore = field(default_factory=lambda: FairSemaphore(4))
    """Limits how many large read responses are built concurrently."""
    lookups: FairSemaphore = field(default_factory=lambda: FairSemaphore(16))
    """Limits the concurrent reads of single items, because each can hold a megabyte."""
    scans: FairSemaphore = field(default_factory=lambda: FairSemaphore(2))
    """Limits how many reads by booking date run concurrently, because each can take long."""
    declines: FairSemaphore = field(default_factory=lambda: FairSemaphore(2))
    """Limits the reads of declined follow-ups, which scan the chain while the date index lags."""
    barriers: FairSemaphore = field(default_factory=lambda: FairSemaphore(64))
    """Limits how many large reads wait for the leader, because they would all resume at once."""
    tree: AccountTree = field(default_factory=AccountTree)


class ReadBatching(NamedTuple):
    """The functions of a route whose requests can share a read barrier."""

    accepts: Callable[[ApiRequest], bool]
    """Returns False if a request must go to the handler at once."""
    replies: Callable[[Node, Sequence[ApiRequest]], list[Reply | None]]
    """Responds from memory. None leaves a request to the handler, without another barrier."""


type Handler = Callable[[ApiContext, ApiRequest], Reply | Awaitable[Reply | StreamReply]]
