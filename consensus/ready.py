"""The Raft core's output: messages to send, state to save, blocks to apply and confirmed reads.

Terms, votes and acknowledgements must be "updated on stable storage before responding to RPCs"
(Raft paper, figure 2). The core holds such messages back until the caller reports `saved(save)`, so
the caller may send every message in a `Ready` immediately.
"""

from dataclasses import dataclass
from enum import StrEnum, unique
from typing import Final, NamedTuple

import msgspec

from bitnexus.consensus.block import Block
from bitnexus.consensus.messages import MemberId, RaftMessage

NEVER_US: Final = 1 << 62
"""The deadline of an event that is not scheduled."""


@unique
class Role(StrEnum):
    """A member's role in its term (paper §5.1)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class HardState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The term and vote, which must survive a crash. `commit_index` is a hint for restarts."""

    term: int = 0
    vote: bytes | None = None
    commit_index: int = 0


class Outgoing(NamedTuple):
    """A message and its recipient."""

    target: MemberId
    message: RaftMessage


@dataclass(frozen=True, slots=True, eq=False)
class Save:
    """One atomic write to disk that truncates the log, appends `blocks` and sets the hard state."""

    hard_state: HardState
    truncate_from: int | None
    blocks: tuple[Block, ...]


class ConfirmedRead(NamedTuple):
    """The read with `token` may be served once `read_index` is applied.

    If `read_index` is None, the read failed because there is no leader, and the caller must retry.
    """

    token: int
    read_index: int | None


class Ready(NamedTuple):
    """The work that the caller must do now, in the order of the fields.

    `committed` holds the newly committed blocks in order. The core issues the next `save` only
    after the previous save has completed.
    """

    messages: tuple[Outgoing, ...]
    save: Save | None
    committed: tuple[Block, ...]
    reads: tuple[ConfirmedRead, ...]

    def __bool__(self) -> bool:
        """Return True if there is any work to do."""
        return bool(self.messages or self.save or self.committed or self.reads)
