"""The limits of the client port, and the reasons for which it drops a connection.

Times are in seconds. Relies on nothing but the largest message; `node.zmq_port.server` keeps to it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, unique

from bitnexus.node.zmq_port.messages import MAX_MESSAGE_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class PortLimits:
    """The limits of one port, checked when made."""

    connections: int = 1_024
    connections_per_source: int = 512
    """From one IPv4 address, or one IPv6 network of 64 bits."""
    handshake_s: float = 2.0
    arrival_s: float = 30.0
    """How long one message may take to arrive: one that never ends must not hold memory."""
    ping_after_s: float = 15.0
    """A client that was silent so long is asked for a sign of life (ZMTP 3.1)."""
    silent_s: float = 45.0
    unpinged_silent_s: float = 600.0
    """The same for a client of ZMTP 3.0, which knows no PING."""
    unread_s: float = 30.0
    """How long a client may leave answers unread once its network's buffers are full."""
    unanswered_requests: int = 1_024
    """Beyond this nothing more is read from a connection until some are answered."""
    unanswered_transactions: int = 20_000
    """The same, in transactions; two of the largest batches."""
    large_bytes: int = 64 << 10
    """A message beyond this needs room among all that are arriving or waiting, `large_total`."""
    large_total_bytes: int = 64 << 20
    large_source_bytes: int = 32 << 20
    """What one source may take of that."""
    unsent_bytes: int = 4 << 20
    """Answers that may wait for one client to read them."""
    unsent_total_bytes: int = 64 << 20
    """Answers that may wait for clients that do not read, in all."""
    tick_s: float = 0.25
    """How often the times are looked at; they are kept to within this."""
    turn_s: float = 0.005
    """How long the port may hold the loop at a time; heartbeats are due every 50 ms."""
    stop_s: float = 5.0
    """How long a stop waits for answers that are under way; then they are "unknown"."""

    def __post_init__(self) -> None:
        assert self.large_source_bytes > MAX_MESSAGE_BYTES + self.large_bytes
        assert self.large_total_bytes >= self.large_source_bytes
        assert self.ping_after_s < self.silent_s <= self.unpinged_silent_s
        assert self.unanswered_requests > 0
        assert self.unanswered_transactions > 0


@unique
class DropReason(StrEnum):
    """Why a connection was dropped whose ZMTP was in order; `zmtp.Fault` has the rest."""

    HANDSHAKE_TIME = "handshake_time"
    """It took too long to say who it is."""
    CROWDED_OUT = "crowded_out"
    """It had not said who it is when there was no room left."""
    ARRIVAL_TIME = "arrival_time"
    """A message took too long to arrive."""
    SILENT = "silent"
    """No sign of life."""
    UNREAD = "unread"
    """It does not read its answers."""
    UNDECODABLE = "undecodable"
    """A message that is no list of requests."""
    NODE_FAULT = "node_fault"
    """A fault of our own, which the log has."""
