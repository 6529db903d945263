"""The interface shared by the LMDB and in-memory chain stores, and the preconditions of a save."""

from collections.abc import Sequence
from typing import Final, Protocol

import msgspec

from bitnexus.consensus.block import Block, Header, Tip
from bitnexus.consensus.ready import HardState

QUARANTINED: Final = "it is quarantined until it is repaired"


class StoredHeader(msgspec.Struct, frozen=True, gc=False):
    """A block header with its encoding, hash and signature, without the transactions."""

    header: Header
    header_bytes: bytes
    hash: bytes
    signature: bytes


class Chain(Protocol):
    """The durable chain of one member: blocks 0 to `last_index`, and its hard state.

    One thread writes and any thread may read. A read never sees a partial save.
    """

    @property
    def cluster_id(self) -> bytes:
        """The hash of the genesis block."""

    @property
    def hard_state(self) -> HardState:
        """The most recently saved hard state."""

    @property
    def last_index(self) -> int:
        """The index of the last saved block."""

    def save(
        self,
        *,
        hard_state: HardState | None,
        truncate_from: int | None,
        blocks: Sequence[Block],
    ) -> None:
        """Truncate from `truncate_from`, append `blocks` and set the hard state, atomically."""

    def quarantine(self, index: int) -> None:
        """Stop serving the damaged block at `index` until it is repaired or truncated."""

    def repair(self, block: Block) -> bool:
        """Durably replace a damaged block. Return False if `block` does not belong to the chain."""

    def expected_hash(self, index: int) -> bytes | None:
        """Return the hash that block `index` must have, or None if it cannot be determined."""

    def term_starts(self) -> list[tuple[int, int]]:
        """Return (first index, term) for each term in ascending order. Genesis is (0, 0)."""

    def change_indexes(self) -> list[int]:
        """Return the ascending indexes of the membership changes and format switches."""

    def header(self, index: int) -> StoredHeader:
        """Return the verified header at `index`."""

    def block(self, index: int) -> Block:
        """Return the verified block at `index`."""

    def stored_block(self, index: int) -> Block:
        """Read and verify the block at `index` from disk, even if it is quarantined."""

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Return consecutive verified blocks from `first`, at least one if `first` exists."""

    def blocks_for_members(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Read blocks for another member, which verifies their signatures itself."""

    def blocks_for_audit(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        """Read blocks for a caller that verifies their signatures and their content itself."""

    def tip(self, index: int) -> Tip:
        """Return the chain's tip as of the block at `index`."""

    def history_inclusion(self, index: int, size: int) -> tuple[bytes, ...]:
        """Return the inclusion proof for block `index` in the history tree of `size` blocks."""

    def history_consistency(self, old_size: int, new_size: int) -> tuple[bytes, ...]:
        """Return the consistency proof between the history trees of two sizes."""

    def close(self) -> None:
        """Close the store's files."""


def check_save(
    *,
    held: HardState,
    last_index: int,
    hard_state: HardState | None,
    truncate_from: int | None,
    blocks: Sequence[Block],
) -> None:
    """Assert the preconditions of a save that can be checked without reading the chain."""
    start = last_index + 1
    if truncate_from is not None:
        assert truncate_from > held.commit_index, "a committed block is never truncated"
        assert 0 < truncate_from <= start, "a truncation must start within the chain"
        start = truncate_from
    for index, block in enumerate(blocks, start):
        assert block.index == index, "blocks are contiguous"
    if hard_state is not None:
        assert hard_state.term >= held.term, "a member's term never decreases"
        assert hard_state.commit_index < start + len(blocks), "committed blocks must be saved"
        if hard_state.term == held.term and held.vote is not None:
            assert hard_state.vote == held.vote, "a member votes once in a term (Raft §5.2)"


def check_links(parent_hash: bytes, parent_term: int, blocks: Sequence[Block]) -> None:
    """Assert that each block links to its parent's hash and that terms never decrease."""
    for block in blocks:
        assert block.previous_hash == parent_hash, "a block must link to its parent"
        assert block.term >= parent_term, "terms never decrease along the chain"
        parent_hash, parent_term = block.hash, block.term
