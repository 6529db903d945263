"""Applies committed blocks: indexes their ids in memory and settles membership changes."""

from collections.abc import Callable, Sequence

from bitnexus.consensus.accounts.tail import AppliedBlock
from bitnexus.consensus.block import Block
from bitnexus.consensus.raft import Raft
from bitnexus.storage.index.recent import RecentIndex


class BlockApplier:
    """Applies committed blocks to one member's state, in log order."""

    def __init__(self, raft: Raft, recent: RecentIndex) -> None:
        self._raft = raft
        self._recent = recent
        self._changes: list[tuple[Block, Callable[[bool], None]]] = []

    def watch_change(self, block: Block, on_settled: Callable[[bool], None]) -> None:
        """Call `on_settled` with True if this membership block commits, or False if it is lost."""
        self._changes.append((block, on_settled))

    def apply(self, block: Block, applied: AppliedBlock) -> Sequence[bytes]:
        """Apply the next committed block, and return the ids of its transactions."""
        ids = self._recent.add(block, applied.ids)
        if self._recent.duplicate is not None:
            self._raft.raise_alarm(str(self._recent.duplicate))
        if self._changes:
            self._settle_changes(block)
        return ids

    def _settle_changes(self, applied: Block) -> None:
        """Settle membership changes up to this index. A change fails if its block was replaced."""
        settled = [change for change in self._changes if change[0].index <= applied.index]
        self._changes = [change for change in self._changes if change not in settled]
        for block, on_settled in settled:
            on_settled(block.hash == applied.hash)
