"""The output of a replica: the messages, saves and reads that its event loop must perform."""

from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from bitnexus.consensus.block import Block
from bitnexus.consensus.messages import AnyMessage, MemberId
from bitnexus.consensus.ready import Save
from bitnexus.node.member.block_repair import Reread
from bitnexus.node.member.build_outcome import recorded_outcome, unreadable
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.storage.errors import IndexMismatchError
from bitnexus.storage.index.recent import Place, id_of


class Envelope(NamedTuple):
    """A message for a peer, and its channel."""

    target: MemberId
    channel: Channel
    message: AnyMessage


class RecordedRetry(NamedTuple):
    """A client's retry of a recorded transaction. Settling it requires reading the block."""

    submission: Submission
    slot: int
    place: Place

    def settle(self, block: Block | None, content: bytes | None = None) -> None:
        """Settle the retry from its block, or as unknown if `block` is None (unreadable).

        For `content`, see `recorded_outcome`.

        Raises:
            IndexMismatchError: the location holds another transaction. The outcome is unknown.
        """
        submission, slot, place = self
        transaction_id, raw = submission.ids[slot], submission.transactions[slot]
        stored = () if block is None else block.transactions[place.position : place.position + 1]
        if block is None:
            submission.settle(slot, unreadable(transaction_id, place))
        elif [transaction_id] != [id_of(one) for one in stored]:
            submission.settle(slot, unreadable(transaction_id, place))
            raise IndexMismatchError(f"the index maps an id to the wrong transaction, at {place}")
        else:
            outcome = recorded_outcome(transaction_id, raw, block, place.position, content)
            submission.settle(slot, outcome)


class Load(msgspec.Struct, frozen=True):
    """Transaction counts: `queued` in the leader's mempool, and `waiting` from local clients."""

    queued: int
    waiting: int
    waiting_bytes: int


@dataclass(frozen=True, slots=True)
class ServeRequest:
    """A peer's request for up to `count` committed blocks, starting at index `first`.

    If `hash` is set, the peer needs exactly that block for a repair, even if it is uncommitted.
    """

    target: MemberId
    first: int
    count: int
    term: int
    commit_index: int
    hash: bytes | None = None


class Effects(NamedTuple):
    """The work that one pump of the replica hands to the event loop.

    Attributes:
        envelopes: messages to send immediately.
        save: a durable write to run in the background.
        recorded: retries to settle after reading their blocks in the background.
        servings: peers' requests to run through `catchup.serve` in the background.
        repairs: blocks that replace damaged copies, and damaged blocks to reread.
        has_new_members: True if the peer connections must be updated.
        more: True if the replica should be pumped again in the next iteration.
    """

    envelopes: tuple[Envelope, ...]
    save: Save | None
    recorded: tuple[RecordedRetry, ...]
    servings: tuple[ServeRequest, ...]
    repairs: tuple[Block | Reread, ...]
    has_new_members: bool
    more: bool
