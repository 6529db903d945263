"""In-memory chain store for simulations. A simulated crash discards the unsynced save.

A save has two steps, so that virtual time can pass and a crash can happen between them. Data passed
to `begin_save` is neither durable nor visible until `finish_save`. This store and
`storage.chain.store` pass the same contract tests.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from bitnexus.consensus.block import Block, Tip, tip_after
from bitnexus.consensus.membership.changes import is_roster_change
from bitnexus.consensus.merkle import consistency_proof, inclusion_proof, leaf_hash
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.contract import QUARANTINED, StoredHeader, check_links, check_save
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError


@dataclass(frozen=True, slots=True, eq=False)
class PendingSave:
    """A save in flight, which is not durable until `MemoryChain.finish_save`."""

    hard_state: HardState | None
    truncate_from: int | None
    blocks: tuple[Block, ...]


class MemoryChain:
    """A chain store that survives a simulated `crash` but not the end of the process."""

    def __init__(self, genesis: Block) -> None:
        assert genesis.index == 0, "a chain begins with its genesis block"
        self.cluster_id = genesis.hash
        self.hard_state = HardState()
        self._blocks = [genesis]
        self._tips = [tip_after(None, genesis)]
        self._pending: PendingSave | None = None
        self._quarantined: set[int] = set()

    @property
    def last_index(self) -> int:
        """The index of the last durable block."""
        return len(self._blocks) - 1

    def save(
        self,
        *,
        hard_state: HardState | None,
        truncate_from: int | None,
        blocks: Sequence[Block],
    ) -> None:
        """Truncate, append and set the hard state in one atomic step."""
        self.finish_save(
            self.begin_save(hard_state=hard_state, truncate_from=truncate_from, blocks=blocks)
        )

    def begin_save(
        self,
        *,
        hard_state: HardState | None,
        truncate_from: int | None,
        blocks: Sequence[Block],
    ) -> PendingSave:
        """Start a save without making it durable. Only one save may be in flight."""
        assert self._pending is None, "at most one save is in flight"
        check_save(
            held=self.hard_state,
            last_index=self.last_index,
            hard_state=hard_state,
            truncate_from=truncate_from,
            blocks=blocks,
        )
        keep = self.last_index if truncate_from is None else truncate_from - 1
        check_links(self._blocks[keep].hash, self._blocks[keep].term, blocks)
        self._pending = PendingSave(hard_state, truncate_from, tuple(blocks))
        return self._pending

    def finish_save(self, pending: PendingSave) -> None:
        """Make the save in flight durable and visible."""
        assert pending is self._pending, "only the save in flight can finish"
        self._pending = None
        if pending.truncate_from is not None:
            del self._blocks[pending.truncate_from :]
            self._quarantined -= {i for i in self._quarantined if i >= pending.truncate_from}
            del self._tips[pending.truncate_from :]
        for block in pending.blocks:
            self._tips.append(tip_after(self._tips[-1], block))
            self._blocks.append(block)
        if pending.hard_state is not None:
            self.hard_state = pending.hard_state

    def quarantine(self, index: int) -> None:
        """Stop serving the block at `index` until it is repaired or truncated."""
        self._quarantined.add(index)

    def repair(self, block: Block) -> bool:
        """Replace a damaged block. Return False if `block` does not belong to the chain."""
        if self.expected_hash(block.index) != block.hash:
            return False
        self._quarantined.discard(block.index)
        self._blocks[block.index] = block
        return True

    def expected_hash(self, index: int) -> bytes | None:
        """Return the hash of the block at `index`, or None if there is no such block."""
        return self._blocks[index].hash if 0 <= index <= self.last_index else None

    def crash(self) -> None:
        """Simulate a power failure: discard the save in flight and keep the durable state."""
        self._pending = None
        self._quarantined.clear()

    def term_starts(self) -> list[tuple[int, int]]:
        """Return (first index, term) for each term in ascending order. Genesis is (0, 0)."""
        starts: list[tuple[int, int]] = []
        for block in self._blocks:
            if not starts or block.term > starts[-1][1]:
                starts.append((block.index, block.term))
        return starts

    def change_indexes(self) -> list[int]:
        """Return the ascending indexes of the membership changes and format switches."""
        return [block.index for block in self._blocks if is_roster_change(block)]

    def header(self, index: int) -> StoredHeader:
        """Return the header at `index`; raises BlockNotFoundError."""
        self._check_index(index)
        block = self._blocks[index]
        return StoredHeader(block.header, block.header_bytes, block.hash, block.signature)

    def block(self, index: int) -> Block:
        """Return the block at `index`; raises BlockNotFoundError or DamagedBlockError."""
        if index in self._quarantined:
            raise DamagedBlockError(index, QUARANTINED)
        return self.stored_block(index)

    def stored_block(self, index: int) -> Block:
        """Return the block at `index`, even if it is quarantined. Raises BlockNotFoundError."""
        self._check_index(index)
        return self._blocks[index]

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Return consecutive blocks from `first` within the limits, at least one if it exists.

        Raises DamagedBlockError if a block is quarantined.
        """
        if first < 0:
            return []
        found: list[Block] = []
        size_bytes = 0
        for block in self._blocks[first : first + max_blocks]:
            if block.index in self._quarantined:
                raise DamagedBlockError(block.index, QUARANTINED)
            size_bytes += block.size_bytes
            if found and size_bytes > max_bytes:
                break
            found.append(block)
        return found

    def blocks_for_members(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Return the same blocks as `blocks`, because this store never verifies signatures."""
        return self.blocks(first, max_blocks=max_blocks, max_bytes=max_bytes)

    blocks_for_audit = blocks_for_members

    def tip(self, index: int) -> Tip:
        """Return the chain's tip as of block `index`. Raises BlockNotFoundError."""
        self._check_index(index)
        return self._tips[index]

    def history_inclusion(self, index: int, size: int) -> tuple[bytes, ...]:
        """Return the inclusion proof for block `index` among the first `size` blocks, in O(n)."""
        assert 0 <= index < size
        return inclusion_proof(self._leaves(size), index)

    def history_consistency(self, old_size: int, new_size: int) -> tuple[bytes, ...]:
        """Return the consistency proof between the history trees of two sizes, in O(n)."""
        assert 0 <= old_size <= new_size
        return consistency_proof(self._leaves(new_size), old_size)

    def close(self) -> None:
        """Do nothing, because this store has no files."""

    def _check_index(self, index: int) -> None:
        if not 0 <= index <= self.last_index:
            raise BlockNotFoundError(index, self.last_index)

    def _leaves(self, size: int) -> list[bytes]:
        if size > 0:
            self._check_index(size - 1)
        return [leaf_hash(block.hash) for block in self._blocks[:size]]
