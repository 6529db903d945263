"""Fetches the lost headers of a damaged store by hash, or replaces its uncommitted tail.

As in the `blocks` module, a block that may have counted towards a commit is never discarded. If the
last header is lost, only its hash is known, so the point at which the chain diverged is unknown.
But if a member has committed a different block at that index, the lost block and its successors can
never be committed, and every earlier committed block is an ancestor of that member's block.

That other chain is then assembled from the local file and from peers. It replaces the local chain
once it is verified and shown to contain all locally committed blocks. Until the cluster has
committed up to that index, the node must wait.
"""

from collections.abc import Sequence
from copy import copy

import msgspec

from bitnexus.consensus.append_entries import ContradictionError
from bitnexus.consensus.block import Block, InvalidBlockError, decode_block
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.messages import BlocksReply, BlocksRequest
from bitnexus.node.recovery.startup_repair.blocks import hard_state_after, verify_committed
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.salvage import Salvage
from bitnexus.storage.errors import DamagedBlockError

_log = get_logger("healing")


class DamagedHeaders:
    """Tracks and fetches the headers that a salvaged chain needs before it can be rebuilt."""

    def __init__(self, salvage: Salvage, genesis: Block) -> None:
        self.salvage = salvage
        """The chain to rebuild. It is replaced if peers have committed a conflicting chain."""
        self._genesis = genesis
        self._other: Salvage | None = None
        self._other_hash = b""
        """The hash of the latest conflicting block from a peer, even if its chain was rejected."""

    def wanted(self) -> dict[int, bytes]:
        """Return the hashes of the blocks to fetch next, by index. Empty when repair is done."""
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
        """Add a verified block that was missing."""
        self.salvage.take(block)

    def serve(self, index: int, expected: bytes) -> Block | None:
        """Return the salvaged block at `index` if it is intact and has the `expected` hash."""
        return self.salvage.block(index, expected)

    def question(self, missed: Sequence[int]) -> BlocksRequest | None:
        """Return a request for the committed block at the missing index, if it could conflict."""
        missing = self.salvage.missing()
        if missing is None or missing[0] not in missed:
            return None
        is_open = missing[0] > self.salvage.marker.hard_state.commit_index
        return BlocksRequest(missing[0], missing[0]) if is_open else None

    def compare(self, reply: BlocksReply) -> None:
        """Start assembling a peer's chain if the peer has committed a conflicting block."""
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
            is_new = block.hash not in {missing[1], self._other_hash}
            if held.commit_index < block.index == reply.first and is_new:
                state = hard_state_after(held, reply, block, block.index)
                self._other = copy(self.salvage)  # shares the salvaged rows and fetched blocks
                self._other_hash = block.hash
                self._other.follow(block, state)


def verify_other(ours: Salvage, other: Salvage, genesis: Block) -> None:
    """Verify the complete chain `other` and check that it contains every commit in `ours`.

    If the header of the last locally committed block is also lost, the two cannot be compared
    directly. But within one incarnation, all committed blocks lie on one chain. So it is enough
    that neither chain starts a new incarnation above the last surviving committed header.

    Raises:
        InvalidBlockError: a block of `other` is invalid.
        ContradictionError: `other` may lack a locally committed block.
    """
    commit_index, changes = ours.marker.hard_state.commit_index, list(other.marker.changes)
    left = next(index for index in range(commit_index, -1, -1) if other.has_header(index))
    roster = Roster(genesis, other.blocks(index for index in changes if index <= left))
    incarnation = roster.incarnation
    above = other.blocks(range(left + 1, other.marker.last_index + 1))
    verify_committed(other.tip(left), roster, above, cluster_id=genesis.hash)
    theirs = [index for index in roster.change_indexes if index <= commit_index]
    # If a membership change has lost its header, compare its surviving body instead.
    is_ours = theirs == changes and all(other.has_body(index) for index in changes if index > left)
    is_ours = is_ours and not any(map(other.has_another, range(left + 1, commit_index + 1)))
    if not is_ours or roster.incarnation != incarnation:
        detail = f"the peer's chain may lack locally committed blocks from index {left + 1} on"
        raise ContradictionError(detail)
    other.marker = msgspec.structs.replace(other.marker, changes=tuple(roster.change_indexes))
