"""The two channels to a peer. In a file of its own, so that the pure replica needs no sockets."""

from __future__ import annotations

from enum import StrEnum, unique
from typing import TYPE_CHECKING

from bitnexus.consensus.messages import Append

if TYPE_CHECKING:
    from bitnexus.consensus.messages import AnyMessage


@unique
class Channel(StrEnum):
    """Which of two connections to a peer a message takes. There is no order between channels."""

    CONTROL = "control"
    """Votes, heartbeats, acknowledgements: small and urgent."""
    BULK = "bulk"
    """Blocks and forwarded transactions."""


def channel_of(message: AnyMessage) -> Channel:
    """Blocks take the bulk channel, everything small the urgent one."""
    return Channel.BULK if isinstance(message, Append) and message.blocks else Channel.CONTROL
