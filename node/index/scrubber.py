"""The scrubber, which repeatedly reads and verifies the whole committed chain.

Bit rot goes undetected until the data is read, and a block that is not read for a year may have
rotted on every member. The scrubber therefore verifies each block, its links, the history tree and
the term runs, one slice at a time. It only reports damage. The node, which writes the chain,
repairs it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from bitnexus.consensus.block import Block, Tip, tip_after
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.derived import Row
from bitnexus.storage.chain.sealers import check_signed
from bitnexus.storage.errors import DamagedBlockError

SLICE_BYTES: Final = 256 << 10
"""The bytes verified per slice. One slice delays a request from the node by about 5 ms."""
SLICE_BLOCKS: Final = 64


class ScrubSource(Protocol):
    """The part of a chain store that the scrubber reads."""

    @property
    def hard_state(self) -> HardState:
        """The hard state, which holds the commit index."""

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Return consecutive verified blocks."""


@dataclass(frozen=True, slots=True)
class ScrubPass:
    """The scrubber's position in this pass, and its totals since the process started."""

    next_index: int
    checked: int
    passes: int


class Scrubber:
    """Verifies a chain in repeated passes."""

    def __init__(
        self,
        chain: ScrubSource,
        *,
        faults: Callable[[Tip | None, Sequence[Block]], list[Row]],
        on_block: Callable[[int, str], None],
        on_rows: Callable[[list[Row]], None],
        check_index: Callable[[Sequence[Block]], None] = lambda _blocks: None,
        check_signature: Callable[[Block], None] = check_signed,
    ) -> None:
        """`on_block` receives damaged blocks, and `on_rows` receives corrected derived rows.

        `check_index` receives all intact blocks, and raises if the index does not match them.
        """
        self._check_index = check_index
        self._check_signature = check_signature
        self._chain = chain
        self._faults = faults
        self._on_block = on_block
        self._on_rows = on_rows
        self._next = 0
        self._checked = 0
        self._passes = 0
        self._tip: Tip | None = None
        self._is_whole = True
        self._before: int | None = None
        """The index of a known damaged block. The blocks before it are checked first."""
        self.slice_share = 1.0
        """The share of all committed blocks that the last intact slice had."""

    @property
    def progress(self) -> ScrubPass:
        """The current progress."""
        return ScrubPass(self._next, self._checked, self._passes)

    def resume(self, tip: Tip) -> None:
        """Continue an interrupted pass after the verified `tip`."""
        self._next, self._tip = tip.index + 1, tip

    def step(self, max_bytes: int = SLICE_BYTES) -> int:
        """Check the next slice and return its size in bytes, or 0 at the end of a pass.

        After a damaged block, the history tree cannot be checked until the next pass.
        """
        last_index = self._chain.hard_state.commit_index
        count = min(SLICE_BLOCKS, last_index - self._next + 1)
        if self._before is not None and self._before > self._next:
            count = min(count, self._before - self._next)
        if count <= 0:
            self._next, self._tip, self._is_whole = 0, None, True
            self._passes += 1
            return 0
        try:
            blocks = self._chain.blocks(self._next, max_blocks=count, max_bytes=max_bytes)
            for block in blocks:
                self._check_signature(block)
        except DamagedBlockError as error:
            return self._skip(error, count)
        self._take(blocks)
        self.slice_share = len(blocks) / (last_index + 1)
        return sum(block.size_bytes for block in blocks)

    def _skip(self, error: DamagedBlockError, count: int) -> int:
        """Report and skip a damaged block, after first checking any blocks before it.

        If the damaged block lies beyond the `count` requested blocks, those blocks cannot be
        verified until it is repaired, so they are left for the next pass.
        """
        behind = self._next + count
        if self._next < error.index < behind:
            self._before = error.index
            return 1
        self._on_block(error.index, error.what)
        self._next, self._tip, self._is_whole = min(error.index + 1, behind), None, False
        return 1

    def _take(self, blocks: Sequence[Block]) -> None:
        """Verify the links between valid blocks, and then the data derived from the blocks."""
        self._checked += len(blocks)
        sound: list[Block] = []
        tip = self._tip
        for block in blocks:
            if self._is_whole and tip is not None and not _follows(tip, block):
                break
            sound.append(block)
            tip = tip_after(tip, block) if self._is_whole else None
        self._check_index(sound)
        if self._is_whole:
            rows = self._faults(self._tip, sound)
            if rows:
                self._on_rows(rows)
        if len(sound) == len(blocks):
            self._next, self._tip = blocks[-1].index + 1, tip
            return
        first = blocks[len(sound)]
        stray = self._stray(first)
        self._on_block(stray, "it belongs to a different branch of the chain")
        self._next, self._tip, self._is_whole = first.index + 1, None, False

    def _stray(self, block: Block) -> int:
        """Use the next block to decide which side of a broken link is wrong; return its index."""
        try:
            following = self._chain.blocks(block.index + 1, max_blocks=1, max_bytes=0)
        except DamagedBlockError:
            return block.index - 1  # a guess, until the following block is repaired
        if following and following[0].previous_hash != block.hash:
            return block.index
        return block.index - 1


def _follows(tip: Tip, block: Block) -> bool:
    """Return True if the block's previous hash and history root match `tip`."""
    return block.previous_hash == tip.hash and block.header.history_root == tip.history.root()
