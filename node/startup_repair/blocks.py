"""Repairs damaged blocks that prevent a start, or replaces them with committed ones.

As a rule somebody has a block of the same hash. A leader's last block may be nowhere else, though:
the leader lost power before it was sent, and another block was committed in its place. A running
node gives way to that one (`Raft.take_fetched`), and so does a chain here.

Invariant: a block is cut off only where a member has committed another one at its index, or at one
before it. "If a server has applied a log entry at a given index to its state machine, no other
server will ever apply a different log entry for the same index" (Raft paper, figure 3), so no
commit rests on what is cut off, now or later. Every other block stays, damaged or not: its copy
here may be one of those that made a commit. That a block is committed is believed of an
authenticated member alone, and only where the block lawfully follows our last committed one.
Relies on the chain store; whom to ask is its caller's business.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import structlog

from bitnexus.consensus.append_entries import ContradictionError
from bitnexus.consensus.block import InvalidBlockError, decode_block, verify_block
from bitnexus.consensus.elections import later_term
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.messages import BlocksRequest
from bitnexus.consensus.ready import HardState
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from bitnexus.consensus.block import Block, Tip
    from bitnexus.consensus.messages import BlocksReply
    from bitnexus.storage.chain.store import ChainStore

_log = structlog.get_logger("healing")


class DamagedBlocks:
    """Those of some blocks of an open chain that cannot be read."""

    def __init__(self, chain: ChainStore, indexes: Iterable[int]) -> None:
        self._chain = chain
        self._damaged = {index for index in indexes if not is_readable(chain, index)}

    @property
    def indexes(self) -> list[int]:
        """Which they are now, ascending."""
        return sorted(self._damaged)

    def wanted(self) -> dict[int, bytes]:
        """The hashes, by index, of those to ask for next; none once all can be read."""
        known: dict[int, bytes] = {}
        for index in self.indexes:
            teller, expected = _first_known(self._chain, index)
            self._damaged.add(teller)
            known[teller] = expected
        return known

    def put(self, block: Block) -> None:
        """Put a verified block back."""
        self._chain.repair(block)
        # Of others it may have been the only one to tell that they are of the chain.
        self._damaged = {index for index in self._damaged if not is_readable(self._chain, index)}
        _log.warning("block_repaired", index=block.index)

    def serve(self, index: int, expected: bytes) -> Block | None:
        """The block of that hash, where it can be read here."""
        block = self._chain.block(index) if is_readable(self._chain, index) else None
        return block if block is not None and block.hash == expected else None

    def question(self, missed: Sequence[int]) -> BlocksRequest | None:
        """What to ask of what others have committed, where `missed` may have lost its election."""
        first = self._chain.hard_state.commit_index + 1
        is_open = any(index >= first for index in missed)
        return BlocksRequest(first, self._chain.last_index) if is_open else None

    def compare(self, reply: BlocksReply) -> None:
        """Take what an authenticated member says that it has committed."""
        try:
            cut = follow_committed(self._chain, reply)
        except DamagedBlockError:
            return  # others have that one by its hash, and with it this can be told
        except (ContradictionError, InvalidBlockError) as error:
            _log.error("committed_blocks_refused", error=str(error))
            return
        if cut is not None:
            _log.warning("blocks_gave_way", first=cut)
            self._damaged = {index for index in self._damaged if index < cut}


def is_readable(chain: ChainStore, index: int) -> bool:
    """Whether the block is there, and whole."""
    try:
        chain.block(index)
    except (DamagedBlockError, BlockNotFoundError):
        return False
    return True


def follow_committed(chain: ChainStore, reply: BlocksReply) -> int | None:
    """Have the chain hold what `reply` proves to be committed; the first index that was cut off.

    None where nothing was: where both are the same, no more than the commit index moves.

    Raises:
        DamagedBlockError: a block that must tell is damaged; nothing was written.
        InvalidBlockError: the blocks do not follow our last committed one, or break another rule.
        ContradictionError: the chains differ where no run of Raft lets them.
    """
    held = chain.hard_state
    committed = _committed(chain, held.commit_index + 1, reply)
    ours = {block.index: chain.expected_hash(block.index) for block in committed}
    same = [block.index for block in committed if ours[block.index] == block.hash]
    shared = max(same, default=held.commit_index)
    rest = [block for block in committed if block.index > shared]
    # Where damage hides which block ours is, one that follows it may still tell.
    others = [block for block in rest if ours[block.index] is not None]
    if not same and not others:
        return None
    _check_may_differ(chain, others)
    chain.tip(shared)  # the core will begin there, or the others' blocks do
    blocks = rest if others else []
    chain.save(
        hard_state=state_behind(held, reply, committed[-1], blocks[-1].index if blocks else shared),
        truncate_from=shared + 1 if blocks else None,
        blocks=blocks,
    )
    return shared + 1 if blocks else None


def state_behind(held: HardState, reply: BlocksReply, last: Block, commit_index: int) -> HardState:
    """What binds a member once it has taken the committed blocks of `reply` through `last`.

    As in `Raft.take_fetched`: a leader of an older term may have another log.
    """
    term = later_term(max(held.term, last.term), reply.term)
    return HardState(term, held.vote if term == held.term else None, commit_index)


def verify_committed(
    parent: Tip, roster: Roster, blocks: Iterable[Block], *, cluster_id: bytes
) -> None:
    """Verify each block like a leader's; the roster takes their changes of the members.

    Raises:
        InvalidBlockError: one of them breaks a rule.
    """
    tip = parent
    for block in blocks:
        electors = roster.electors(tip.index + 1)
        tip = verify_block(tip, block, cluster_id=cluster_id, sealers=electors)
        roster.verify(block)
        roster.append(block)


def _committed(chain: ChainStore, first: int, reply: BlocksReply) -> list[Block]:
    """The blocks of a reply that its sender has committed, each verified like a leader's."""
    if reply.first != first:
        return []
    changes = [chain.block(index) for index in chain.change_indexes() if index < first]
    roster, tip = Roster(chain.block(0), changes), chain.tip(first - 1)
    blocks = [decode_block(raw) for raw in reply.blocks[: max(0, reply.commit_index + 1 - first)]]
    verify_committed(tip, roster, blocks, cluster_id=chain.cluster_id)
    return blocks


def _check_may_differ(chain: ChainStore, others: Sequence[Block]) -> None:
    """Raise ContradictionError where ours is of the same term: one leader seals one block there."""
    starts = chain.term_starts()
    for block in others:
        if block.term == max(term for first, term in starts if first <= block.index):
            raise ContradictionError(f"two blocks with index {block.index} and the same term")


def _first_known(chain: ChainStore, index: int) -> tuple[int, bytes]:
    """The first block from `index` on whose hash is known: who it is, those before it then tell.

    The header of the next one names it, and that may be damaged as well; the last one is known.
    """
    try:
        chain.block(index)
    except DamagedBlockError as error:
        index = max(index, error.index)  # that one comes first
    while (expected := chain.expected_hash(index)) is None:
        assert index < chain.last_index, "the tip is known"
        index += 1
    return index, expected
