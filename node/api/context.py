"""What every handler is given: the API it belongs to, and what was asked of it.

Relies on the node's interface alone. A handler takes both and returns a `Reply`, at once or to be
awaited; it raises one of `problems.HANDLED_ERRORS` for everything that has an answer of its own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from bitnexus.node.api.asked import Asked
from bitnexus.node.api.decode_limiter import Bodies
from bitnexus.node.api.reply import Reply, StreamReply
from bitnexus.node.limits.counted_turns import Turns
from bitnexus.node.limits.fair_turns import FairSlots, FairTurns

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
    bodies: Bodies = field(default_factory=Bodies)
    refusals: Turns = field(default_factory=lambda: Turns(1))
    """Submits that are refused while the queue is full."""
    fair: FairTurns = field(default_factory=FairTurns)
    """Work on the loop, of all connections."""
    pages: FairSlots = field(default_factory=lambda: FairSlots(4))
    """Large answers to reads that are made at a time."""
    barriers: FairSlots = field(default_factory=lambda: FairSlots(64))
    """Reads for such answers that wait for the leader at a time: all go on at one moment."""


Handler: TypeAlias = Callable[[ApiContext, Asked], Reply | Awaitable[Reply | StreamReply]]
