"""Repairs damaged blocks that prevent startup, or replaces them with committed blocks.

Usually a peer has a block with the same hash. But if a leader lost power before replicating its
last block, no other copy exists, and the cluster may have committed a different block at that
index. This module then adopts the committed block, as `Raft.take_fetched` does in a running node.

Invariant: a block is truncated only if a member has committed a different block at the same or a
lower index. "If a server has applied a log entry at a given index to its state machine, no other
server will ever apply a different log entry for the same index" (Raft paper, figure 3), so no
commit can ever depend on the truncated block. All other blocks are kept, even if damaged, because
this copy may have counted towards a commit. A block is accepted as committed only from an
authenticated member, and only if it validly extends the local committed chain.
"""

from collections.abc import Iterable, Sequence

from bitnexus.consensus.append_entries import ContradictionError
from bitnexus.consensus.block import Block, InvalidBlockError, Tip, decode_block, verify_block
from bitnexus.consensus.elections import later_term
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.messages import BlocksReply, BlocksRequest
from bitnexus.consensus.ready import HardState
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError

_log = get_logger("healing")


class DamagedBlocks:
    """Tracks and repairs the unreadable blocks among `indexes` in an open chain store."""

    def __init__(self, chain: ChainStore, indexes: Iterable[int]) -> None:
        self._chain = chain
        self._damaged = {index for index in indexes if not is_readable(chain, index)}

    @property
    def indexes(self) -> list[int]:
        """The indexes of the blocks that are still damaged, in ascending order."""
        return sorted(self._damaged)

    def wanted(self) -> dict[int, bytes]:
        """Return the hashes of the blocks to fetch next, by index. Empty when repair is done."""
        known: dict[int, bytes] = {}
        for index in self.indexes:
            first, expected = _first_known(self._chain, index)
            self._damaged.add(first)
            known[first] = expected
        return known

    def put(self, block: Block) -> None:
        """Write a verified block back to the store."""
        self._chain.repair(block)
        # Other blocks may have been unreadable only because this block was needed to verify them.
        self._damaged = {index for index in self._damaged if not is_readable(self._chain, index)}
        _log.warning("block_repaired", index=block.index)

    def serve(self, index: int, expected: bytes) -> Block | None:
        """Return the local block at `index` if it is readable and has the `expected` hash."""
        block = self._chain.block(index) if is_readable(self._chain, index) else None
        return block if block is not None and block.hash == expected else None

    def question(self, missed: Sequence[int]) -> BlocksRequest | None:
        """Return a request for committed blocks if any block in `missed` may be uncommitted."""
        first = self._chain.hard_state.commit_index + 1
        is_open = any(index >= first for index in missed)
        return BlocksRequest(first, self._chain.last_index) if is_open else None

    def compare(self, reply: BlocksReply) -> None:
        """Adopt the blocks that an authenticated member reports as committed."""
        try:
            cut = follow_committed(self._chain, reply)
        except DamagedBlockError:
            return  # the damaged block is committed, so it is fetched by hash first
        except (ContradictionError, InvalidBlockError) as error:
            _log.error("committed_blocks_refused", error=str(error))
            return
        if cut is not None:
            _log.warning("blocks_gave_way", first=cut)
            self._damaged = {index for index in self._damaged if index < cut}


def is_readable(chain: ChainStore, index: int) -> bool:
    """Return True if the block exists and is undamaged."""
    try:
        chain.block(index)
    except DamagedBlockError, BlockNotFoundError:
        return False
    return True


def follow_committed(chain: ChainStore, reply: BlocksReply) -> int | None:
    """Adopt the committed blocks in `reply` and return the first truncated index, or None.

    If the local blocks already match, only the commit index advances.

    Raises:
        DamagedBlockError: a block needed for verification is damaged. Nothing was written.
        InvalidBlockError: the blocks are invalid or do not extend the local committed chain.
        ContradictionError: the chains differ in a way that Raft cannot produce.
    """
    held = chain.hard_state
    committed = _committed(chain, held.commit_index + 1, reply)
    ours = {block.index: chain.expected_hash(block.index) for block in committed}
    same = [block.index for block in committed if ours[block.index] == block.hash]
    shared = max(same, default=held.commit_index)
    rest = [block for block in committed if block.index > shared]
    # If damage hides the hash of a local block, a later block may still reveal a conflict.
    others = [block for block in rest if ours[block.index] is not None]
    if not same and not others:
        return None
    _check_may_differ(chain, others)
    chain.tip(shared)  # must be readable, because the core or the new blocks start from it
    blocks = rest if others else []
    chain.save(
        hard_state=hard_state_after(
            held, reply, committed[-1], blocks[-1].index if blocks else shared
        ),
        truncate_from=shared + 1 if blocks else None,
        blocks=blocks,
    )
    return shared + 1 if blocks else None


def hard_state_after(
    held: HardState, reply: BlocksReply, last: Block, commit_index: int
) -> HardState:
    """Return the hard state after adopting the committed blocks of `reply` up to `last`.

    The term advances as in `Raft.take_fetched`, because an older leader may have a different log.
    """
    term = later_term(max(held.term, last.term), reply.term)
    return HardState(term, held.vote if term == held.term else None, commit_index)


def verify_committed(
    parent: Tip, roster: Roster, blocks: Iterable[Block], *, cluster_id: bytes
) -> None:
    """Verify blocks as a follower does, and add their membership changes to `roster`.

    Raises:
        InvalidBlockError: a block is invalid.
    """
    tip = parent
    for block in blocks:
        tip = verify_block(tip, block, cluster_id=cluster_id, sealers=roster.sealers(block))
        roster.verify(block)
        roster.append(block)


def _committed(chain: ChainStore, first: int, reply: BlocksReply) -> list[Block]:
    """Verify and return the blocks in `reply` that its sender has committed."""
    if reply.first != first:
        return []
    changes = [chain.block(index) for index in chain.change_indexes() if index < first]
    roster, tip = Roster(chain.block(0), changes), chain.tip(first - 1)
    blocks = [decode_block(raw) for raw in reply.blocks[: max(0, reply.commit_index + 1 - first)]]
    verify_committed(tip, roster, blocks, cluster_id=chain.cluster_id)
    return blocks


def _check_may_differ(chain: ChainStore, others: Sequence[Block]) -> None:
    """Raise ContradictionError if a conflicting block has the same term as the local block."""
    starts = chain.term_starts()
    for block in others:
        if block.term == max(term for first, term in starts if first <= block.index):
            raise ContradictionError(f"two blocks with index {block.index} and the same term")


def _first_known(chain: ChainStore, index: int) -> tuple[int, bytes]:
    """Return the index and hash of the first block at or after `index` whose hash is known.

    A block's hash comes from the next header, which may also be damaged. The tip's hash is always
    known, and repairing a block reveals the hash of its predecessor.
    """
    try:
        chain.block(index)
    except DamagedBlockError as error:
        index = max(index, error.index)  # the later damaged block must be repaired first
    while (expected := chain.expected_hash(index)) is None:
        assert index < chain.last_index, "the hash of the last block must be known"
        index += 1
    return index, expected
