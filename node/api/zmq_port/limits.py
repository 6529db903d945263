"""The limits of the client port, and the reasons for which it drops a connection."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, unique

from bitnexus.node.protocol.port_messages import MAX_MESSAGE_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class PortLimits:
    """The limits and timeouts of the client port. Times are in seconds."""

    connections: int = 1_024
    connections_per_source: int = 512
    """The connection limit per IPv4 address or IPv6 /64 network."""
    handshake_s: float = 2.0
    arrival_s: float = 30.0
    """How long a message may take to arrive, so that a stalled message cannot hold memory."""
    ping_after_s: float = 15.0
    """The server sends a PING (ZMTP 3.1) after this much silence."""
    silent_s: float = 45.0
    unpinged_silent_s: float = 600.0
    """The idle timeout that replaces `silent_s` for ZMTP 3.0 clients, which do not support PING."""
    unread_s: float = 30.0
    """How long a client may leave responses unread while its socket buffer is full."""
    unanswered_requests: int = 1_024
    """Reading from a connection pauses while it has this many requests in flight."""
    unanswered_transactions: int = 20_000
    """Reading also pauses at this many transactions in flight, the size of two full batches."""
    large_bytes: int = 64 << 10
    """A message above this size must reserve memory from the `large_total_bytes` budget."""
    large_total_bytes: int = 64 << 20
    large_source_bytes: int = 32 << 20
    """The part of the budget that one source may use."""
    unsent_bytes: int = 4 << 20
    """The limit on unsent response bytes per connection."""
    unsent_total_bytes: int = 64 << 20
    """The limit on unsent response bytes over all connections."""
    tick_s: float = 0.25
    """The interval between timeout checks."""
    turn_s: float = 0.005
    """The port's time slice per event-loop iteration. Heartbeats are due every 50 ms."""
    stop_s: float = 5.0
    """How long shutdown waits for requests in progress before reporting an unknown outcome."""

    def __post_init__(self) -> None:
        assert self.large_source_bytes > MAX_MESSAGE_BYTES + self.large_bytes
        assert self.large_total_bytes >= self.large_source_bytes
        assert self.ping_after_s < self.silent_s <= self.unpinged_silent_s
        assert self.unanswered_requests > 0
        assert self.unanswered_transactions > 0


@unique
class DropReason(StrEnum):
    """The reasons for dropping a connection, excluding protocol violations (`ZmtpViolation`)."""

    HANDSHAKE_TIME = "handshake_time"
    """The handshake timed out."""
    CROWDED_OUT = "crowded_out"
    """The connection was evicted at the connection limit before it authenticated."""
    ARRIVAL_TIME = "arrival_time"
    """A message took too long to arrive."""
    SILENT = "silent"
    """The client sent nothing before the idle timeout."""
    UNREAD = "unread"
    """The client does not read its responses."""
    UNDECODABLE = "undecodable"
    """A message is not a list of requests."""
    NODE_FAULT = "node_fault"
    """An internal error occurred. The node's log has the details."""
