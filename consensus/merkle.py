"""The Merkle trees of RFC 6962 and RFC 9162: roots, proofs and the compact range.

The ledger has one tree over each block's transactions and one over the chain's history. A node
without a sibling is promoted unchanged to the next level. Duplicating it would let two different
lists share a root (CVE-2012-2459).
"""

from collections.abc import Sequence
from hashlib import sha256
from typing import ClassVar, Self

import msgspec

from bitnexus.consensus.hashing import LEAF_PREFIX, NODE_PREFIX, leaf_hashes, parents_of

EMPTY_ROOT = sha256(b"").digest()
"""The root of a tree without leaves (RFC 6962 section 2.1)."""


def leaf_hash(data: bytes) -> bytes:
    """Hash one leaf's content: SHA-256(0x00 || data)."""
    return sha256(LEAF_PREFIX + data).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """Return the hash of an inner node from its two children: SHA-256(0x01 || left || right)."""
    return sha256(NODE_PREFIX + left + right).digest()


def root_of_leaves(hashes: Sequence[bytes]) -> bytes:
    """Return the Merkle tree hash of leaf hashes, or `EMPTY_ROOT` for an empty list."""
    level = hashes
    while len(level) > 1:
        level = parents_of(level)
    return level[0] if level else EMPTY_ROOT


def transactions_root(transactions: Sequence[bytes]) -> bytes:
    """Return the Merkle root of a list of unhashed leaves, such as a block's transactions."""
    return root_of_leaves(leaf_hashes(transactions))


def inclusion_proof(hashes: Sequence[bytes], position: int) -> tuple[bytes, ...]:
    """Return the audit path, lowest first, of the leaf at `position` (RFC 9162 section 2.1.3.1).

    Raises IndexError if `position` is out of range.
    """
    if not 0 <= position < len(hashes):
        message = f"no leaf {position} in a tree of {len(hashes)} leaves"
        raise IndexError(message)
    path: list[bytes] = []
    level = hashes
    while len(level) > 1:
        sibling = position ^ 1
        if sibling < len(level):
            path.append(level[sibling])
        level = parents_of(level)
        position >>= 1
    return tuple(path)


def verify_inclusion(
    *, leaf: bytes, position: int, size: int, proof: Sequence[bytes], root: bytes
) -> bool:
    """Return True if `proof` shows that `leaf` is at `position` in a tree of `size` leaves.

    This is the algorithm of RFC 9162 section 2.1.3.2. The comments give the RFC's variable names.
    """
    if not 0 <= position < size:
        return False
    node, last = position, size - 1  # fn, sn
    result = leaf  # r
    for sibling in proof:
        if last == 0:
            return False
        if node & 1 or node == last:
            result = node_hash(sibling, result)
            # A promoted node has no sibling at its own level, so ascend until it has one.
            while not node & 1 and node:
                node, last = node >> 1, last >> 1
        else:
            result = node_hash(result, sibling)
        node, last = node >> 1, last >> 1
    return last == 0 and result == root


def consistency_proof(hashes: Sequence[bytes], old_size: int) -> tuple[bytes, ...]:
    """Return the proof that the first `old_size` leaves are unchanged (RFC 9162 section 2.1.4.1).

    The proof is empty if the old tree is empty or both trees have the same size. Raises IndexError
    if `old_size` is negative or exceeds the number of leaves.
    """
    if not 0 <= old_size <= len(hashes):
        message = f"old size {old_size} is out of range for a tree of {len(hashes)} leaves"
        raise IndexError(message)
    if old_size in {0, len(hashes)}:
        return ()
    return tuple(_subproof(hashes, old_size, old_is_known=True))


def verify_consistency(
    *, old_size: int, new_size: int, old_root: bytes, new_root: bytes, proof: Sequence[bytes]
) -> bool:
    """Return True if `proof` shows that the old tree is a prefix of the new tree.

    This is the algorithm of RFC 9162 section 2.1.4.2. The comments give the RFC's variable names.
    The empty tree, which the RFC omits, is a prefix of every tree and needs no proof.
    """
    if not 0 <= old_size <= new_size:
        return False
    if old_size == 0 and old_root != EMPTY_ROOT:
        return False
    if old_size == new_size:
        return not proof and old_root == new_root
    if old_size == 0:
        return not proof
    # An old tree that is complete is itself the first node of the path.
    path = [old_root, *proof] if old_size.bit_count() == 1 else list(proof)
    if not path:
        return False
    node, last = old_size - 1, new_size - 1  # fn, sn
    while node & 1:
        node, last = node >> 1, last >> 1
    old_result = new_result = path[0]  # fr, sr
    for sibling in path[1:]:
        if last == 0:
            return False
        if node & 1 or node == last:
            old_result = node_hash(sibling, old_result)
            new_result = node_hash(sibling, new_result)
            while not node & 1 and node:
                node, last = node >> 1, last >> 1
        else:
            new_result = node_hash(new_result, sibling)
        node, last = node >> 1, last >> 1
    return last == 0 and old_result == old_root and new_result == new_root


class CompactRange(msgspec.Struct, frozen=True):
    """An append-only Merkle tree, stored as the O(log n) roots of its complete subtrees.

    `peaks` holds one root for each set bit of `size`, the largest subtree first.
    """

    size: int
    peaks: tuple[bytes, ...]

    EMPTY: ClassVar[Self]

    def __post_init__(self) -> None:
        assert self.size >= 0
        assert len(self.peaks) == self.size.bit_count()

    def append(self, leaf: bytes) -> CompactRange:
        """Return a new range with one more leaf hash. This computes O(1) hashes on average."""
        # As in binary addition: each trailing 1 of the size is a subtree that becomes full.
        merged, kept, carry = leaf, len(self.peaks), self.size
        while carry & 1:
            kept -= 1
            merged = node_hash(self.peaks[kept], merged)
            carry >>= 1
        return CompactRange(self.size + 1, (*self.peaks[:kept], merged))

    def root(self) -> bytes:
        """Return the Merkle tree hash over all leaves. Costs O(log n) hashes."""
        if not self.peaks:
            return EMPTY_ROOT
        result = self.peaks[-1]
        for peak in self.peaks[-2::-1]:
            result = node_hash(peak, result)
        return result


CompactRange.EMPTY = CompactRange(0, ())


def _subproof(hashes: Sequence[bytes], old_size: int, *, old_is_known: bool) -> list[bytes]:
    """Compute SUBPROOF of RFC 9162 section 2.1.4.1. `old_is_known` is its flag b."""
    size = len(hashes)
    if old_size == size:
        return [] if old_is_known else [root_of_leaves(hashes)]
    split = 1 << (size - 1).bit_length() - 1  # the largest power of two below size
    left, right = hashes[:split], hashes[split:]
    if old_size <= split:
        return [
            *_subproof(left, old_size, old_is_known=old_is_known),
            root_of_leaves(right),
        ]
    return [*_subproof(right, old_size - split, old_is_known=False), root_of_leaves(left)]
