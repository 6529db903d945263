"""What every handler is given: the API it belongs to, and what was asked of it.

Relies on the node's interface alone. A handler takes both and returns a `Reply`, at once or to be
awaited; it raises one of `problems.HANDLED_ERRORS` for everything that has an answer of its own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from bitnexus.node.api.decode_limiter import BodyDecodeLimiter
from bitnexus.node.api.reply import Reply, StreamReply
from bitnexus.node.api.request import Asked
from bitnexus.node.limits.fair_scheduling import FairScheduler, FairSemaphore
from bitnexus.node.limits.step_limiter import StepLimiter

if TYPE_CHECKING:
    from bitnexus.node.api.events import EventFeed
    from bitnexus.node.api.explorer import Explorer
    from bitnexus.node.runtime.node import Node

__all__ = ["ApiContext", "Asked", "Handler"]


@dataclass(frozen=True, slots=True)
class ApiContext:
    """The HTTP API of one node: what it shows, and what it was made with."""

    node: Node
    explorer: Explorer
    openapi: bytes
    events: EventFeed
    more_metrics: Callable[[], Mapping[str, int]] = dict
    counts: Counter[int] = field(default_factory=Counter)
    """How many answers of each status code were given."""
    bodies: BodyDecodeLimiter = field(default_factory=BodyDecodeLimiter)
    refusals: StepLimiter = field(default_factory=lambda: StepLimiter(1))
    """Submits that are refused while the queue is full."""
    fair: FairScheduler = field(default_factory=FairScheduler)
    """Work on the loop, of all connections."""
    pages: FairSemaphore = field(default_factory=lambda: FairSemaphore(4))
    """Large answers to reads that are made at a time."""
    barriers: FairSemaphore = field(default_factory=lambda: FairSemaphore(64))
    """Reads for such answers that wait for the leader at a time: all go on at one moment."""


Handler: TypeAlias = Callable[[ApiContext, Asked], Reply | Awaitable[Reply | StreamReply]]
