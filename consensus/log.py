"""A member's Raft log: the durable chain plus the blocks that are not saved yet.

The log reads the durable chain through `ChainView` and keeps a window of recent blocks in memory,
so that replication rarely reads the disk. It stores the first index of each term, so skipping a
whole term is a binary search.

Invariants: `applied <= min(commit, saved)`, `commit <= last` and `saved <= last`. Blocks at or
below `commit_index` are never truncated, and all blocks above it are in memory.
"""

from bisect import bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import Final, Protocol

from bitnexus.consensus.block import Block, Tip, tip_after
from bitnexus.consensus.membership.changes import is_internal_block
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.transaction import TOKEN_MARK

WINDOW_BLOCKS: Final = 256
"""The number of committed blocks kept in memory for followers that are slightly behind."""
WINDOW_BYTES: Final = 16 << 20


class ChainView(Protocol):
    """The read-only view of the durable chain that the log needs."""

    @property
    def last_index(self) -> int:
        """The index of the last saved block."""

    def term_starts(self) -> list[tuple[int, int]]:
        """Return (first index, term) for each term in ascending order."""

    def change_indexes(self) -> list[int]:
        """Return the ascending indexes of the saved membership changes and format switches."""

    def tip(self, index: int) -> Tip:
        """Return the chain's tip as of the saved block at `index`."""

    def expected_hash(self, index: int) -> bytes | None:
        """Return the hash that saved block `index` must have, or None if it is unknown."""

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Return consecutive verified blocks from `first`, at least one if `first` exists."""


class Log:
    """The Raft log: blocks 0 to `last_index`, of which blocks 0 to `saved_index` are on disk."""

    def __init__(self, chain: ChainView, *, commit_index: int, applied_index: int) -> None:
        """Open the log. `commit_index` is the commit index that was known before the restart."""
        self._chain = chain
        self.window_blocks = WINDOW_BLOCKS
        self._term_starts = list(chain.term_starts())
        self._recent: dict[int, Block] = {}
        self._recent_bytes = 0
        self._end_at(chain.tip(chain.last_index))
        self._tips: dict[int, Tip] = {}
        self.saved_index = chain.last_index
        self.commit_index = commit_index
        self.applied_index = applied_index
        self.urgent_index = 0
        """The last block that may change the leader, the members, the format or the tokens."""
        self._save_cursor = chain.last_index
        self._truncate_from: int | None = None
        self.roster = Roster(self._saved(0), map(self._saved, chain.change_indexes()))
        assert applied_index <= commit_index, "applied blocks are committed"
        assert commit_index <= self.saved_index, "a commit index is saved with its blocks"
        self._tips[commit_index] = chain.tip(commit_index)
        for index in range(commit_index + 1, chain.last_index + 1):
            self._remember(self._saved(index), chain.tip(index))

    @property
    def window_start(self) -> int:
        """The index of the first block in memory. All later blocks are in memory too."""
        return self.last_index + 1 - len(self._recent)

    def has_unsaved(self, through: int) -> bool:
        """Return True if a truncation or any block up to `through` still needs to be saved."""
        return self._save_cursor < through or self._truncate_from is not None

    def term_at(self, index: int) -> int:
        """Return the term of the block at `index`, which must exist."""
        assert 0 <= index <= self.last_index, f"no block at {index}"
        run = bisect_right(self._term_starts, index, key=itemgetter(0)) - 1
        return self._term_starts[run][1]

    def tip_at(self, index: int) -> Tip:
        """Return the tip as of the block at `index`, which must exist."""
        assert 0 <= index <= self.last_index, f"no block at {index}"
        if index == self.last_index:
            return self.last_tip
        return self._tips.get(index) or self._chain.tip(index)

    def hash_at(self, index: int) -> bytes:
        """Return the hash of the block at `index`, which must exist."""
        return self.tip_at(index).hash

    def expected_hash(self, index: int) -> bytes | None:
        """Return the hash that block `index` must have, even if its copy on disk is damaged.

        Return None if the block does not exist or its hash cannot be determined.
        """
        if not 0 <= index <= self.last_index:
            return None
        known = self.last_tip if index == self.last_index else self._tips.get(index)
        return self._chain.expected_hash(index) if known is None else known.hash

    def last_at_or_below_term(self, index: int, term: int) -> int:
        """Return the highest index up to `index` whose term is at most `term`."""
        index = min(index, self.last_index)
        run = bisect_right(self._term_starts, term, key=itemgetter(1))
        if run == len(self._term_starts):
            return index
        return min(index, self._term_starts[run][0] - 1)

    def append(self, block: Block, tip: Tip) -> None:
        """Append a block that was sealed locally or verified."""
        assert block.index == self.last_index + 1, "blocks are contiguous"
        assert tip.hash == block.hash, "the tip must belong to the block"
        assert block.term >= self.last_term, "terms never decrease"
        if block.term > self.last_term:
            self._term_starts.append((block.index, block.term))
        self._remember(block, tip)
        self.roster.append(block)
        self._end_at(tip)

    def truncate_from(self, index: int) -> None:
        """Remove the uncommitted blocks from `index` onward. The next save makes this durable."""
        assert self.commit_index < index, "a committed block is never truncated"
        assert index <= self.last_index, f"no block at {index}"
        tip = self.tip_at(index - 1)
        for gone in range(index, self.last_index + 1):
            self._recent_bytes -= self._recent.pop(gone).size_bytes
            del self._tips[gone]
        while self._term_starts[-1][0] >= index:
            self._term_starts.pop()
        self.roster.truncate_from(index)
        self._end_at(tip)
        if index <= self._save_cursor:
            self._save_cursor = index - 1
            self._truncate_from = index  # the cursor check proves this is below any pending one
        self.saved_index = min(self.saved_index, index - 1)

    @property
    def last_unsaved_internal_index(self) -> int:
        """The index of the last unsaved block without user transactions, or 0 if there is none.

        Blocks in the save in flight are not counted.
        """
        unsaved = range(self.last_index, self._save_cursor, -1)
        return next((index for index in unsaved if is_internal_block(self._recent[index])), 0)

    def take_save(self, through: int) -> tuple[int | None, tuple[Block, ...]]:
        """Return the truncation index and the blocks, up to `through`, for the next save."""
        truncate_from, self._truncate_from = self._truncate_from, None
        blocks = tuple(self._recent[index] for index in range(self._save_cursor + 1, through + 1))
        self._save_cursor += len(blocks)
        return truncate_from, blocks

    def cancel_save(self) -> None:
        """Undo `take_save` after a save was refused and wrote nothing.

        `saved_index` marks the common prefix of the disk and the log, even after a truncation.
        """
        self._save_cursor = self.saved_index
        is_longer = self._chain.last_index > self.saved_index
        self._truncate_from = self.saved_index + 1 if is_longer else None

    def mark_saved(self, blocks: Sequence[Block]) -> None:
        """Record that `blocks` are durable, ignoring blocks that were truncated in the meantime."""
        for block in reversed(blocks):
            if block.index <= self._save_cursor and self._holds(block):
                self.saved_index = max(self.saved_index, block.index)
                return

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`."""
        assert self.commit_index <= index <= self.last_index, "commit only advances within the log"
        self.commit_index = index

    @property
    def has_committed(self) -> bool:
        """True if `take_committed` would return blocks."""
        return min(self.commit_index, self.saved_index) > self.applied_index

    def take_committed(self, max_bytes: int) -> tuple[Block, ...]:
        """Return the next committed and saved blocks (about `max_bytes`) and mark them applied."""
        through = min(self.commit_index, self.saved_index)
        count = through - self.applied_index
        if count <= 0:
            return ()
        blocks = self.blocks_from(self.applied_index + 1, max_blocks=count, max_bytes=max_bytes)
        self.applied_index = blocks[-1].index
        self._trim()
        return tuple(blocks)

    def recent_block(self, index: int) -> Block | None:
        """Return the block at `index` if it is in memory, otherwise None."""
        return self._recent.get(index)

    def block(self, index: int) -> Block:
        """Return the block at `index`, which must exist."""
        assert 0 <= index <= self.last_index, f"no block at {index}"
        return self.blocks_from(index, max_blocks=1, max_bytes=0)[0]

    def blocks_from(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Return consecutive blocks from `first`, within the limits but including `first`."""
        if first not in self._recent:
            saved = self.saved_index - first + 1
            if saved <= 0:
                return []
            return self._chain.blocks(first, max_blocks=min(max_blocks, saved), max_bytes=max_bytes)
        blocks: list[Block] = []
        size_bytes = 0
        for index in range(first, min(first + max_blocks, self.last_index + 1)):
            block = self._recent[index]
            size_bytes += block.size_bytes
            if blocks and size_bytes > max_bytes:
                break
            blocks.append(block)
        return blocks

    def _end_at(self, tip: Tip) -> None:
        self.last_tip = tip
        self.last_index = tip.index  # includes unsaved blocks
        self.last_term = tip.term

    def _saved(self, index: int) -> Block:
        (block,) = self._chain.blocks(index, max_blocks=1, max_bytes=0)
        return block

    def _remember(self, block: Block, tip: Tip) -> None:
        self._recent[block.index] = block
        self._recent_bytes += block.size_bytes
        self._tips[block.index] = tip
        if is_internal_block(block) or TOKEN_MARK in block.body:
            self.urgent_index = block.index

    def _holds(self, block: Block) -> bool:
        held = self._recent.get(block.index)
        return held is not None and held.hash == block.hash

    def _trim(self) -> None:
        """Evict the oldest applied blocks while the in-memory window exceeds its limits."""
        while self._recent and (
            len(self._recent) > self.window_blocks or self._recent_bytes > WINDOW_BYTES
        ):
            oldest = next(iter(self._recent))
            if oldest >= self.applied_index:
                return
            self._recent_bytes -= self._recent.pop(oldest).size_bytes
            # Keep the tip just before the window, because an append from there refers to it.
            self._tips.pop(oldest - 1, None)


def extend(log: Log, block: Block) -> None:
    """Append a locally sealed block without verifying it."""
    log.append(block, tip_after(log.last_tip, block))
