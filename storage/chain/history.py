"""Computes peaks and proofs of the history tree from stored nodes, in O(log n) reads.

The history tree is the RFC 6962 Merkle tree whose root is `header.history_root`. Leaf i is the leaf
hash of block i's hash. A node is *complete* when its subtree has all 2**level leaves. Complete
nodes never change, so they are stored by (level, position), and all other nodes are computed from
them. Each node is written and deleted in the same transaction as the block that completes it. The
`node(level, position)` argument returns a complete node's hash, and level 0 holds the leaves.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from bitnexus.consensus.merkle import CompactRange, node_hash

type NodeReader = Callable[[int, int], bytes]


class Node(NamedTuple):
    """An inner node of the history tree whose subtree has all of its leaves."""

    level: int
    position: int
    hash: bytes


def completed_by(history: CompactRange, leaf: bytes) -> list[Node]:
    """Return the inner nodes, lowest first, that become complete when `leaf` is appended."""
    return extend(history, (leaf,))[1]


def extend(history: CompactRange, leaves: Iterable[bytes]) -> tuple[CompactRange, list[Node]]:
    """Return the range after appending `leaves`, and the inner nodes that become complete."""
    nodes: list[Node] = []
    size, peaks = history.size, list(history.peaks)
    for leaf in leaves:
        merged, level = leaf, 0
        # As in binary addition: each trailing 1 of the size is a subtree that the leaf completes.
        while size >> level & 1:
            merged = node_hash(peaks.pop(), merged)
            level += 1
            nodes.append(Node(level, size >> level, merged))
        peaks.append(merged)
        size += 1
    return CompactRange(size, tuple(peaks)), nodes


def compact_range(size: int, node: NodeReader) -> CompactRange:
    """Return the compact range over the first `size` leaves."""
    return CompactRange(size, tuple(_peaks(0, size, node)))


def inclusion(index: int, size: int, node: NodeReader) -> tuple[bytes, ...]:
    """Return a leaf's audit path, bottom up, in a tree of `size` leaves (RFC 9162 2.1.3.1)."""
    assert 0 <= index < size
    path: list[bytes] = []
    low, high = 0, size
    while high - low > 1:
        split = low + _split(high - low)
        if index < split:
            path.append(_root(split, high, node))
            high = split
        else:
            path.append(_root(low, split, node))
            low = split
    return tuple(reversed(path))


def consistency(old_size: int, new_size: int, node: NodeReader) -> tuple[bytes, ...]:
    """Return the proof that the old tree is a prefix of the new tree (RFC 9162 2.1.4.1).

    The proof is empty if the old tree is empty or both trees are the same.
    """
    assert 0 <= old_size <= new_size
    if old_size in {0, new_size}:
        return ()
    proof: list[bytes] = []
    low, high = 0, new_size
    while high > old_size:
        split = low + _split(high - low)
        if old_size <= split:
            proof.append(_root(split, high, node))
            high = split
        else:
            proof.append(_root(low, split, node))
            low = split
    # The verifier already has the root of a complete old tree (the RFC's flag b).
    if low > 0:
        proof.append(_root(low, high, node))
    return tuple(reversed(proof))


def _split(size: int) -> int:
    """Return k of RFC 9162 2.1.1: the largest power of two below `size`."""
    return 1 << (size - 1).bit_length() - 1


def _root(low: int, high: int, node: NodeReader) -> bytes:
    """Return the hash of the subtree over the leaves from `low` up to but not including `high`."""
    peaks = _peaks(low, high, node)
    root = peaks.pop()
    while peaks:
        root = node_hash(peaks.pop(), root)
    return root


def _peaks(low: int, high: int, node: NodeReader) -> list[bytes]:
    """Return the complete subtrees that cover a range of leaves, the largest first.

    `low` must be a multiple of the largest power of two that fits, as in every subtree of the RFC.
    """
    peaks: list[bytes] = []
    while low < high:
        level = (high - low).bit_length() - 1
        peaks.append(node(level, low >> level))
        low += 1 << level
    return peaks
