"""The scrubber: walks the committed chain at a bounded rate and reads every byte of it.

Rot is silent until something is read, and what nobody reads for a year may have rotted on every
member by then. So each block is read and verified in turn, with its links, the tree over the
history and the runs of terms, a little at a time, and from the start again when a pass is done.
What it finds it reports; who writes to the chain repairs. Relies on the chain store; pure but for
its reads.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.consensus.block import tip_after
from bitnexus.storage.chain.sealers import check_signed
from bitnexus.storage.errors import DamagedBlockError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bitnexus.consensus.block import Block, Tip
    from bitnexus.consensus.ready import HardState
    from bitnexus.storage.chain.derived import Row

SLICE_BYTES: Final = 256 << 10
"""Read and verified at one time: some five milliseconds, for whoever waits for the process."""
SLICE_BLOCKS: Final = 64


class ScrubSource(Protocol):
    """What is read of a chain store."""

    @property
    def hard_state(self) -> HardState:
        """The hard state, which says how far the chain is known to be committed."""

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Consecutive blocks, verified."""


@dataclass(frozen=True, slots=True)
class ScrubPass:
    """How far the scrubber is: of this pass, and of all that this process has done."""

    next_index: int
    checked: int
    passes: int


class Scrubber:
    """One walk after the other over a chain."""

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
        """`on_block` hears of a damaged block, `on_rows` of derived rows that are not right.

        `check_index` is given every sound block, and raises where the index has another row.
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
        """A block that is known to be damaged: what stands before it comes first."""

    @property
    def progress(self) -> ScrubPass:
        """How far it is."""
        return ScrubPass(self._next, self._checked, self._passes)

    def go_on(self, max_bytes: int = SLICE_BYTES) -> int:
        """Check the next blocks; how many bytes that were, 0 at the end of a pass.

        Behind a damaged block the tree over the history is not known, until the next pass.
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
        return sum(block.size_bytes for block in blocks)

    def _skip(self, error: DamagedBlockError, count: int) -> int:
        """Report the next block and go on behind it; if it is a later one, come to that first.

        Where it is beyond the `count` blocks that were read, nothing tells of those until it is
        repaired: the next pass does.
        """
        behind = self._next + count
        if self._next < error.index < behind:
            self._before = error.index
            return 1
        self._on_block(error.index, error.what)
        self._next, self._tip, self._is_whole = min(error.index + 1, behind), None, False
        return 1

    def _take(self, blocks: Sequence[Block]) -> None:
        """Check the links of blocks that are whole in themselves, then what is derived."""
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
        self._on_block(stray, "it is a block of another branch")
        self._next, self._tip, self._is_whole = first.index + 1, None, False

    def _stray(self, block: Block) -> int:
        """Which is of another branch, a block or the one before it: what follows both tells."""
        try:
            following = self._chain.blocks(block.index + 1, max_blocks=1, max_bytes=0)
        except DamagedBlockError:
            return block.index - 1  # it is asked for in vain, until that one is repaired
        if following and following[0].previous_hash != block.hash:
            return block.index
        return block.index - 1


def _follows(tip: Tip, block: Block) -> bool:
    """Whether a block names the one before it, and the tree over all before it."""
    return block.previous_hash == tip.hash and block.header.history_root == tip.history.root()
