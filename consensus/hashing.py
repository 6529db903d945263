"""Bulk SHA-256 for the leaves and the root of a Merkle tree (RFC 6962).

`hashlib` hashes one message per call, and the call overhead exceeds the cost of hashing a 90-byte
transaction. `_hashing.c` hashes up to 16 messages in parallel. The Python functions here handle
small inputs and systems without the C library.
"""

from collections.abc import Sequence
from hashlib import sha256
from typing import Final

from bitnexus.consensus.compiled import LIBRARY, hash_leaves

HASH_BYTES: Final = 32
FEW: Final = 4
"""Below this many messages, Python is faster than a call into the C library."""

# RFC 6962 section 2.1: leaves and inner nodes are hashed with different first bytes, so that
# an inner node can never be passed off as a leaf.
LEAF_PREFIX: Final = b"\x00"
NODE_PREFIX: Final = b"\x01"


def leaf_hashes(leaves: Sequence[bytes]) -> list[bytes]:
    """Return the hash of each leaf."""
    if LIBRARY is None or len(leaves) < FEW:
        return leaf_hashes_in_python(leaves)
    hashes = hash_leaves(LIBRARY, leaves, wants_root=False)
    return [hashes[start : start + HASH_BYTES] for start in range(0, len(hashes), HASH_BYTES)]


def root_of(leaves: Sequence[bytes]) -> bytes:
    """Return the Merkle root of one or more leaves that have not been hashed yet."""
    if LIBRARY is None or len(leaves) < FEW:
        return root_in_python(leaf_hashes_in_python(leaves))
    return hash_leaves(LIBRARY, leaves, wants_root=True)[:HASH_BYTES]


def leaf_hashes_in_python(leaves: Sequence[bytes]) -> list[bytes]:
    """Return the hash of each leaf, without the C library."""
    sha, prefix = sha256, LEAF_PREFIX
    return [sha(prefix + leaf).digest() for leaf in leaves]


def root_in_python(hashes: Sequence[bytes]) -> bytes:
    """Return the Merkle tree hash of one or more leaf hashes."""
    level = hashes
    while len(level) > 1:
        level = parents_of(level)
    return level[0]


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
