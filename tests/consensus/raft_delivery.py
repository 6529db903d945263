"""Messages on their way between members in tests: how long they take, and how they read."""

from dataclasses import dataclass

import msgspec

from bitnexus.consensus.block import decode_block
from bitnexus.consensus.messages import (
    Append,
    BlocksReply,
    BlocksRequest,
    Forward,
    ForwardRefusal,
    HeartbeatReply,
    RepairRequest,
    VoteReply,
    VoteRequest,
    decode_message,
)

MILLISECOND_US = 1_000
SECOND_US = 1_000 * MILLISECOND_US


@dataclass(slots=True)
class Envelope:
    """A message on its way. Messages travel as bytes, as they do between real nodes."""

    source: str
    target: str
    raw: bytes
    due_us: int

    @property
    def message(self):
        """The message inside."""
        message = decode_message(self.raw)
        others = Forward | ForwardRefusal | BlocksRequest | BlocksReply | RepairRequest
        assert not isinstance(message, others), "the core sends no such thing"
        return message


class Weather:
    """How long things take. This one is calm: nothing is lost, nothing is repeated."""

    def __init__(self, *, delay_us=MILLISECOND_US, save_us=2 * MILLISECOND_US):
        self._delay_us = delay_us
        self._save_us = save_us

    def delays_us(self, source, target):
        """How long each copy of a message takes: no copy if it is lost, two if repeated."""
        return [self._delay_us]

    def save_us(self, name):
        """How long the next save of a member takes."""
        return self._save_us

    def is_busy(self, name):
        """Whether a member takes another input before it hands out what the last one led to."""
        return False


class SlowDisks(Weather):
    """Every save of those members takes so long, and two milliseconds elsewhere."""

    def __init__(self, save_us, names="abc"):
        super().__init__()
        self.slow_us = save_us
        self.names = names

    def save_us(self, name):
        """As it was said."""
        return self.slow_us if name in self.names else super().save_us(name)


def without_time(message):
    """The message as from a member whose clock shows the beginning of time."""
    if isinstance(message, VoteRequest | VoteReply | HeartbeatReply):
        return msgspec.structs.replace(message, wall_us=0)
    return message


def describe(message):
    """A message as a person reads it: hashes left out, blocks as index/term."""
    parts = []
    for name in message.__struct_fields__:
        value = getattr(message, name)
        if isinstance(message, Append) and name == "blocks":
            blocks = [decode_block(raw) for raw in message.blocks]
            parts.append(f"[{' '.join(f'{block.index}/{block.term}' for block in blocks)}]")
        elif name in {"wall_us", "max_chain_format"}:
            continue  # the same as the line's own
        elif name in {"is_disk_full", "is_read_replica"} and not value:
            continue  # a rare word, said where it is true
        elif not isinstance(value, bytes):
            parts.append(f"{name}={value}")
    return f"{type(message).__name__} {' '.join(parts)}"
