"""The two channels to a peer. They are defined here so that the replica imports no socket code."""

from enum import StrEnum, unique

from bitnexus.consensus.messages import AnyMessage, Append


@unique
class Channel(StrEnum):
    """One of the two connections to a peer. Messages are not ordered across channels."""

    CONTROL = "control"
    """Small, urgent messages: votes, heartbeats and acknowledgements."""
    BULK = "bulk"
    """Blocks and forwarded transactions."""


def channel_of(message: AnyMessage) -> Channel:
    """Return the bulk channel for an append, because a probe must not overtake earlier blocks."""
    return Channel.BULK if isinstance(message, Append) else Channel.CONTROL
