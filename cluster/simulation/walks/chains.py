"""Deterministic keys, blocks and disks for a cluster of Raft cores.

Members have one-letter names, in the order of their public keys.
"""

from __future__ import annotations

from functools import cache
from hashlib import sha256
from random import Random
from typing import TYPE_CHECKING, Final

from nacl.signing import SigningKey

from bitnexus.consensus.block import Sealer, encode_transaction, tip_after
from bitnexus.consensus.membership.changes import is_membership_change
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.consensus.block import Block, Tip
    from bitnexus.consensus.messages import MemberId
    from bitnexus.consensus.ready import HardState, Save

NAMES: Final = "abcdefghi"


@cache
def member_id(name: str) -> MemberId:
    return bytes(_signing_keys()[name].verify_key)


@cache
def name_of(member: MemberId) -> str:
    return next(name for name in NAMES if member_id(name) == member)


@cache
def member_of(name: str) -> Member:
    """Return the member called `name`. Nothing connects to its addresses."""
    number = NAMES.index(name) + 1
    return Member(name, member_id(name), f"127.0.0.1:{7000 + number}", f"127.0.0.1:{8000 + number}")


@cache
def genesis_of_size(size: int) -> Block:
    """Return block 0 of a cluster of the first `size` names."""
    members = tuple(member_of(name) for name in NAMES[:size])
    return genesis_block(Genesis(name="test", created_us=0, members=members))


def sealer_of(name: str, size: int, *, seed: str) -> Sealer:
    """Return a member's sealer, with deterministic nonces."""
    return Sealer(_signing_keys()[name], genesis_of_size(size).hash, Random(seed))


def transaction(number: int, *, size_bytes: int = 0) -> bytes:
    """Return a transaction whose id is `number`."""
    return encode_transaction(
        transaction_id=number.to_bytes(16),
        user_id="user",
        kind="deposit",
        payload={"memo": "x" * size_bytes},
    )


@cache
def _signing_keys() -> dict[str, SigningKey]:
    """Return keys whose public keys sort like the names, so that traces follow that order."""
    keys = [SigningKey(sha256(name.encode()).digest()) for name in NAMES]
    keys.sort(key=lambda key: bytes(key.verify_key))
    return dict(zip(NAMES, keys, strict=True))


class DurableChain:
    """One member's disk, as a minimal `ChainView`."""

    def __init__(self, blocks: Iterable[Block], hard_state: HardState) -> None:
        self._blocks: list[Block] = []
        self._tips: list[Tip] = []
        self.hard_state = hard_state
        self._extend(blocks)

    @property
    def last_index(self) -> int:
        return len(self._blocks) - 1

    def term_starts(self) -> list[tuple[int, int]]:
        starts: list[tuple[int, int]] = []
        for block in self._blocks:
            if not starts or starts[-1][1] != block.term:
                starts.append((block.index, block.term))
        return starts

    def change_indexes(self) -> list[int]:
        return [block.index for block in self._blocks if is_membership_change(block)]

    def tip(self, index: int) -> Tip:
        assert 0 <= index <= self.last_index, f"block {index} is not on the disk"
        return self._tips[index]

    def expected_hash(self, index: int) -> bytes | None:
        return self._tips[index].hash if index <= self.last_index else None

    def blocks(self, first: int, *, max_blocks: int, max_bytes: int) -> list[Block]:
        assert max_blocks > 0, "a read requests at least one block"
        found: list[Block] = []
        for block in self._blocks[first : first + max_blocks]:
            max_bytes -= block.size_bytes
            if found and max_bytes < 0:
                break
            found.append(block)
        return found

    def holds(self, index: int, digest: bytes) -> bool:
        """Return True if the block at `index` is saved and has this hash."""
        return self.expected_hash(index) == digest

    def save(self, save: Save) -> None:
        """Apply a save atomically, and reject a save that a real store would reject."""
        state = save.hard_state
        if save.truncate_from is not None:
            assert 0 < save.truncate_from <= self.last_index, "a save truncates a missing block"
            del self._blocks[save.truncate_from :]
            del self._tips[save.truncate_from :]
        self._extend(save.blocks)
        assert state.term >= self.hard_state.term, "a save decreases the term"
        assert state.commit_index <= self.last_index, "a save commits a block that the disk lacks"
        self.hard_state = state

    def _extend(self, blocks: Iterable[Block]) -> None:
        for block in blocks:
            assert block.index == self.last_index + 1, "a save is not contiguous with the disk"
            self._tips.append(tip_after(self._tips[-1] if self._tips else None, block))
            self._blocks.append(block)
