"""Fetches the lost headers of a damaged store by their hashes, or drops its stale tail.

The invariant is that of `blocks`: a block that may be part of a commit is never thrown
away. But a header names the one before it, so of a chain whose last header is gone only that one's
hash is known, not where it left the chain of the others. That is enough: where a member has
committed another block at its index, neither it nor what follows it ever is committed, and all that
is committed up to there is on the chain below the other block. So that chain is put together
instead, from the same file and from the others, and takes the place of ours once it has proven to
be lawful and to hold what is committed here. Until others have committed so far, nobody can tell.
Relies on `storage.chain.salvage`; whom to ask is its caller's business.
"""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING

import msgspec
import structlog

from bitnexus.consensus.append_entries import ContradictionError
from bitnexus.consensus.block import InvalidBlockError, decode_block
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.messages import BlocksRequest
from bitnexus.node.startup_repair.blocks import state_behind, verify_committed
from bitnexus.storage.errors import DamagedBlockError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.messages import BlocksReply
    from bitnexus.storage.chain.salvage import Salvage

_log = structlog.get_logger("healing")


class DamagedHeaders:
    """What a salvaged chain lacks before its store can be put together."""

    def __init__(self, salvage: Salvage, genesis: Block) -> None:
        """Nothing is asked for yet."""
        self.salvage = salvage
        """The chain to put together; another one once ours has given way."""
        self._genesis = genesis
        self._other: Salvage | None = None
        self._other_hash = b""
        """The last block of the chain that others told of last, also where that was refused."""

    def wanted(self) -> dict[int, bytes]:
        """The hashes, by index, of those to ask for next; none once all are there."""
        missing = self.salvage.missing()
        if missing is None:
            return {}
        if self._other is None:
            return dict([missing])
        try:
            below = self._other.missing()
            if below is None:
                verify_other(self.salvage, self._other, self._genesis)
        except (ContradictionError, DamagedBlockError, InvalidBlockError) as error:
            _log.error("committed_blocks_refused", error=str(error))
            self._other = None
            return dict([missing])
        if below is not None:
            return dict([missing, below])
        _log.warning("blocks_gave_way", first=missing[0])
        self.salvage, self._other = self._other, None
        return {}

    def put(self, block: Block) -> None:
        """Take a verified block that was missing."""
        self.salvage.take(block)

    def serve(self, index: int, expected: bytes) -> Block | None:
        """The block of that hash, where it is left whole."""
        return self.salvage.block(index, expected)

    def question(self, missed: Sequence[int]) -> BlocksRequest | None:
        """What to ask of what others have committed, where `missed` may have lost its election."""
        missing = self.salvage.missing()
        if missing is None or missing[0] not in missed:
            return None
        is_open = missing[0] > self.salvage.marker.hard_state.commit_index
        return BlocksRequest(missing[0], missing[0]) if is_open else None

    def compare(self, reply: BlocksReply) -> None:
        """Take what an authenticated member says that it has committed."""
        missing = self.salvage.missing()
        if missing is None or reply.first != missing[0] or reply.commit_index < reply.first:
            return
        held = self.salvage.marker.hard_state
        for raw in reply.blocks[:1]:
            try:
                block = decode_block(raw)
            except InvalidBlockError as error:
                _log.error("committed_blocks_refused", error=str(error))
                return
            is_news = block.hash not in {missing[1], self._other_hash}
            if held.commit_index < block.index == reply.first and is_news:
                state = state_behind(held, reply, block, block.index)
                self._other = copy(self.salvage)  # which shares the rows, and what is fetched
                self._other_hash = block.hash
                self._other.follow(block, state)


def verify_other(ours: Salvage, other: Salvage, genesis: Block) -> None:
    """Verify a chain of which nothing is missing, and that it holds all that is committed in ours.

    Where the header of our last committed block is gone too, nothing here names that block. But in
    one incarnation of a cluster all that is committed is on one chain. So above the last committed
    header that is left of it here, no incarnation may have begun, neither there nor here.

    Raises:
        InvalidBlockError: one of its blocks breaks a rule.
        ContradictionError: it may lack what is committed here.
    """
    commit_index, changes = ours.marker.hard_state.commit_index, list(other.marker.changes)
    left = next(index for index in range(commit_index, -1, -1) if other.has_header(index))
    roster = Roster(genesis, other.blocks(index for index in changes if index <= left))
    incarnation = roster.incarnation
    above = other.blocks(range(left + 1, other.marker.last_index + 1))
    verify_committed(other.tip(left), roster, above, cluster_id=genesis.hash)
    theirs = [index for index in roster.change_indexes if index <= commit_index]
    # Of a change whose header is gone the body tells that it is the one that stood here.
    is_ours = theirs == changes and all(other.has_body(index) for index in changes if index > left)
    is_ours = is_ours and not any(map(other.has_another, range(left + 1, commit_index + 1)))
    if not is_ours or roster.incarnation != incarnation:
        raise ContradictionError(f"they may lack what is committed here from block {left + 1} on")
    other.marker = msgspec.structs.replace(other.marker, changes=tuple(roster.change_indexes))
