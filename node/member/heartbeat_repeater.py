"""Repeats a leader's last heartbeats while its event loop is stalled, so that no election starts.

A repeated heartbeat is an exact copy, and Raft tolerates a network that duplicates messages. In
particular, its reply cannot confirm a later read. The reply echoes the old round, and a read waits
for a round that starts after the read (`Leadership._start_read_round`).

The host calls `take_due` from outside the event loop, for example from a thread. A process that is
killed, paused or cut off therefore repeats nothing, and is replaced after one election timeout.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from bitnexus.consensus.leadership import NO_REPLY, Leadership
from bitnexus.consensus.messages import Heartbeat
from bitnexus.consensus.raft import Raft
from bitnexus.node.member.effects import Envelope

MAX_STALL_US: Final = 3_000_000
"""Heartbeats are repeated for this long. The followers then replace a leader that is stuck."""


class _Round(NamedTuple):
    leadership: Leadership
    sent_us: int
    heartbeats: Sequence[Envelope]


class HeartbeatRepeater:
    """Needs no lock, because the event loop only replaces immutable values."""

    def __init__(self, raft: Raft, now_us: Callable[[], int]) -> None:
        self.max_stall_us = MAX_STALL_US
        """The host lowers this after repeated stalls, so that the followers replace the leader."""
        self._raft = raft
        self._now_us = now_us
        self._last: _Round | None = None
        self._repeated_us = 0

    def record(self, envelopes: Sequence[Envelope]) -> None:
        """Keep a round of heartbeats to all followers. The event loop calls this after it sends.

        A round for reads does not replace it, because the other followers would then time out.
        """
        leadership = self._raft.leadership
        heartbeats = [
            one
            for one in envelopes
            if type(one.message) is Heartbeat and one.message.round != NO_REPLY
        ]
        if heartbeats and leadership is not None and len(heartbeats) == len(leadership.followers):
            self._last = _Round(leadership, self._now_us(), heartbeats)

    def clear(self) -> None:
        """Repeat nothing until the next heartbeats are recorded."""
        self._last = None

    def take_due(self) -> tuple[Sequence[Envelope], int]:
        """Return the heartbeats to send now, and the microseconds until the next call."""
        last, now_us, pause_us = self._last, self._now_us(), self._raft.config.stall_us
        if last is None or last.leadership is not self._raft.leadership:
            return (), pause_us
        if now_us - last.sent_us > self.max_stall_us + pause_us:
            return (), pause_us
        wait_us = max(last.sent_us, self._repeated_us) + pause_us - now_us
        if wait_us > 0:
            return (), wait_us
        self._repeated_us = now_us
        return last.heartbeats, pause_us
