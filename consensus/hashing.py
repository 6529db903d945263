"""SHA-256 of many leaves and nodes of a Merkle tree (RFC 6962)."""

from collections.abc import Sequence
from hashlib import sha256
from typing import Final

HASH_BYTES: Final = 32

# RFC 6962 section 2.1: leaves and inner nodes are hashed with different first bytes, so that
# an inner node can never be passed off as a leaf.
LEAF_PREFIX: Final = b"\x00"
NODE_PREFIX: Final = b"\x01"
_LEAF_STATE: Final = sha256(LEAF_PREFIX)
"""Copying this state is faster than creating a new state."""


def leaf_hashes(leaves: Sequence[bytes]) -> list[bytes]:
    """Return the hash of each leaf."""
    hashes = []
    for leaf in leaves:
        state = _LEAF_STATE.copy()
        state.update(leaf)
        hashes.append(state.digest())
    return hashes


def parents_of(level: Sequence[bytes]) -> list[bytes]:
    """Hash the nodes of one tree level in pairs. An unpaired last node is promoted unchanged."""
    sha, prefix = sha256, NODE_PREFIX
    nodes = iter(level)
    # zip reads the same iterator twice and drops an odd last node, which is appended below.
    parents = [
        sha(prefix + left + right).digest() for left, right in zip(nodes, nodes, strict=False)
    ]
    if len(level) & 1:
        parents.append(level[-1])
    return parents
