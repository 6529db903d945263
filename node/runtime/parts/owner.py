"""The interfaces through which a node's parts call the `Node` that owns them."""

from collections.abc import Callable, Coroutine
from typing import Protocol

from bitnexus.consensus.messages import MemberId
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.channel import Channel
from bitnexus.node.runtime.parts.servers import Servers
from bitnexus.node.runtime.token_registry import TokenState

type Send = Callable[[MemberId, Channel, bytes], bool]
"""Sends a message to a peer, and returns False if the message was dropped."""
type Spawn = Callable[[Coroutine[None, None, None]], None]
"""Runs a task until the node stops. An exception in the task fails the node."""


class Owner(Protocol):
    """The members of `Node` that the parts read or call. All of them exist before the startup."""

    config: NodeConfig
    failed: BaseException | None
    is_running: bool
    token_state: TokenState
    servers: Servers
    copies_in_bulk: bool
    follows_copy: bool

    def fail(self, error: BaseException) -> None:
        """Stop the node because of an internal error."""

    async def wait_applied(self, index: int, *, timeout_s: float) -> int:
        """Wait until block `index` is applied."""

    async def require_format(self, wanted: int, *, timeout_s: float) -> None:
        """Check that the chain has at least a format."""

    async def switch_format(self, wanted: int, timeout_s: float) -> None:
        """Switch the chain to a format."""
