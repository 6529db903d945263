"""Messages in flight between Raft cores: their delays and their text form."""

from dataclasses import dataclass
from typing import Final

from bitnexus.consensus.block import decode_block
from bitnexus.consensus.messages import AnyMessage, decode_message

MILLISECOND_US: Final = 1_000
SECOND_US: Final = 1_000 * MILLISECOND_US
_OMITTED: Final = frozenset({"wall_us", "max_chain_format"})
_USUAL: Final = {"is_disk_full": False, "is_read_replica": False, "has_clients": True}
"""The fields that a trace shows only if they have another value."""


@dataclass(slots=True)
class Envelope:
    """A message in flight. It is encoded as bytes, as between real nodes."""

    source: str
    target: str
    raw: bytes
    due_us: int

    @property
    def message(self) -> AnyMessage:
        return decode_message(self.raw)


class Delays:
    """Delays of messages and saves. This base class loses and duplicates nothing."""

    def __init__(
        self, *, delay_us: int = MILLISECOND_US, save_us: int = 2 * MILLISECOND_US
    ) -> None:
        self._delay_us = delay_us
        self._save_us = save_us

    def delays_us(self, _source: str, _target: str, /) -> list[int]:
        """Return the delay of each copy of a message: none if it is lost, two if duplicated."""
        return [self._delay_us]

    def save_us(self, _name: str, /) -> int:
        """Return the duration of a member's next save."""
        return self._save_us

    def is_busy(self, _name: str, /) -> bool:
        """Return True if a member takes another input before its `Ready` is collected."""
        return False


def describe(message: AnyMessage) -> str:
    """Format a message without hashes, and with blocks as index/term."""
    parts = []
    for name in message.__struct_fields__:
        value = getattr(message, name)
        if name == "blocks":
            blocks = map(decode_block, value)
            parts.append(f"[{' '.join(f'{block.index}/{block.term}' for block in blocks)}]")
        elif not (name in _OMITTED or isinstance(value, bytes) or value is _USUAL.get(name)):
            parts.append(f"{name}={value}")
    return f"{type(message).__name__} {' '.join(parts)}"
