"""Delays the heartbeat that only tells a follower of a commit, if no client waits for it there.

The core tells every follower of a commit at once, in a heartbeat without a reply. A follower whose
clients wait needs that. To any other, the heartbeat comes just before the leader's next block: it
costs both ends processor time, and the append with that block names the same commit. So it is held
back for `HOLD_S`, or until the next message to that follower makes it superfluous. A follower that
forwards transactions or asks for reads counts as one whose clients wait. Raft allows any message to
be late. Relies on the loop it runs on, and on the messages of the core.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.leadership import NO_REPLY
from bitnexus.consensus.messages import Append, Forward, Heartbeat, ReadRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.consensus.messages import AnyMessage, MemberId

HOLD_S: Final = 0.004
"""Longer than a lone client takes from an answer to its next request's append."""
EAGER_S: Final = 1.0
"""A follower that forwarded or asked has clients for so long."""


class CommitNews:
    """What a member holds back. Lives on the loop on which it is used."""

    def __init__(self, send: Callable[[MemberId, Heartbeat], None]) -> None:
        """`send` takes the news that waited in vain."""
        self._send = send
        self._held: dict[MemberId, Heartbeat] = {}
        self._eager_until: dict[MemberId, float] = {}
        self._last_eager_until = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def received(self, source: MemberId, message: AnyMessage) -> None:
        """A peer said something; perhaps its clients wait."""
        if isinstance(message, Forward | ReadRequest):
            self._last_eager_until = asyncio.get_running_loop().time() + EAGER_S
            self._eager_until[source] = self._last_eager_until

    @property
    def is_awaited(self) -> bool:
        """Whether some follower has clients that wait."""
        return asyncio.get_running_loop().time() < self._last_eager_until

    def holds(self, target: MemberId, message: AnyMessage) -> bool:
        """Whether a message that is to leave is held back here; if not, it must leave now."""
        if isinstance(message, Heartbeat) and self._may_wait(target, message):
            self._held[target] = message
            if self._timer is None:
                loop = asyncio.get_running_loop()
                self._timer = loop.call_later(HOLD_S, self._let_go)
            return True
        if isinstance(message, Append | Heartbeat) and target in self._held:
            del self._held[target]
            if not self._held:
                self.close()
        return False

    def close(self) -> None:
        """Tells nothing of what is held, and does not wake up for it."""
        self._held.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _may_wait(self, target: MemberId, message: Heartbeat) -> bool:
        if message.round != NO_REPLY or message.fetch_through:
            return False
        until = self._eager_until.get(target)
        return until is None or asyncio.get_running_loop().time() >= until

    def _let_go(self) -> None:
        self._timer = None
        held, self._held = self._held, {}
        for target, message in held.items():
            self._send(target, message)
