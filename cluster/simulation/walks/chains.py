"""Deterministic keys, blocks and disks for a cluster of Raft cores.

Members have one-letter names, in the order of their public keys.
"""

from collections.abc import Iterable
from functools import cache
from hashlib import sha256
from random import Random
from typing import Final

from nacl.signing import SigningKey

from bitnexus.consensus.block import Block, Sealer, encode_transaction
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.ready import HardState, Save
from bitnexus.storage.chain.memory import MemoryChain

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


class DurableChain(MemoryChain):
    """One member's disk, which may start with blocks and a hard state."""

    def __init__(self, blocks: Iterable[Block], hard_state: HardState) -> None:
        genesis, *later = blocks
        super().__init__(genesis)
        self.save(hard_state=hard_state, truncate_from=None, blocks=later)

    def holds(self, index: int, digest: bytes) -> bool:
        """Return True if the block at `index` is saved and has this hash."""
        return self.expected_hash(index) == digest

    def apply(self, save: Save) -> None:
        self.save(hard_state=save.hard_state, truncate_from=save.truncate_from, blocks=save.blocks)
