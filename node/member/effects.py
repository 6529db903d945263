"""The output of a replica: what the loop that drives it must send, save and read.

Relies on nothing but the types it carries.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from bitnexus.node.member.build_outcome import recorded_outcome, unreadable
from bitnexus.storage.errors import IndexMistakenError
from bitnexus.storage.index.recent import id_of

if TYPE_CHECKING:
    from bitnexus.consensus.block import Block
    from bitnexus.consensus.messages import AnyMessage, MemberId
    from bitnexus.consensus.ready import Save
    from bitnexus.node.member.block_repair import LookAgain
    from bitnexus.node.member.channel import Channel
    from bitnexus.node.member.pending_submissions import Submission
    from bitnexus.storage.index.recent import Place


class Envelope(NamedTuple):
    """A message for a peer, and its channel."""

    target: MemberId
    channel: Channel
    message: AnyMessage


class Recorded(NamedTuple):
    """A submitted transaction whose id is in the chain, in a block that is not in memory."""

    submission: Submission
    slot: int
    place: Place

    def settle(self, block: Block | None) -> None:
        """Answers from the block that was read; None where it cannot be read.

        Raises:
            IndexMistakenError: another transaction stands at that place; nobody is told so.
        """
        submission, slot, place = self
        transaction_id, raw = submission.ids[slot], submission.transactions[slot]
        if block is None:
            submission.settle(slot, unreadable(transaction_id, place))
        elif [transaction_id] != [id_of(one) for one in block.transactions[place.position :][:1]]:
            submission.settle(slot, unreadable(transaction_id, place))
            raise IndexMistakenError(f"an id is at {place}, and another transaction")
        else:
            submission.settle(slot, recorded_outcome(transaction_id, raw, block, place.position))


class Load(msgspec.Struct, frozen=True):
    """Transactions in the leader's queue, and of this node's clients those that are not settled."""

    queued: int
    waiting: int
    waiting_bytes: int


@dataclass(frozen=True, slots=True)
class Serving:
    """Committed blocks that a peer asked for: `count` of them at most, from `first`.

    With a `hash` it is the one block of that hash, committed or not, for a copy that is damaged.
    """

    target: MemberId
    first: int
    count: int
    term: int
    commit_index: int
    hash: bytes | None = None


class Effects(NamedTuple):
    """The work for the loop: send the envelopes at once, and run `save` beside everything else.

    For each of `recorded` it reads the block, beside the loop, and calls `settle`. For
    each of `servings` it reads the blocks, beside the loop, and sends what `catchup.serve` makes of
    them. `repairs` are blocks that go to the disk in the place of damaged copies, and damaged
    copies to read again. `has_new_members` asks for the connections of `Fetching.peers`. `more`
    asks for another pump as soon as other work had its turn.
    """

    envelopes: tuple[Envelope, ...]
    save: Save | None
    recorded: tuple[Recorded, ...]
    servings: tuple[Serving, ...]
    repairs: tuple[Block | LookAgain, ...]
    has_new_members: bool
    more: bool
